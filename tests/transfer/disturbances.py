"""The things that happen beside an import: writers on the source, and a network that loses or delays bytes."""

import random
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from processes import World, connect, wait

COUNTERS = 50


class Writer:
    """Increments counters, and changes other keys, in bursts of 100 commands at most 100 times a second."""

    def __init__(self, world: World, port: int, tag: str = "", db: int = 0) -> None:
        self.client, self.tag = connect(port, db=db), tag
        self.increments = 0
        self.stopping = threading.Event()
        self.failure: Exception | None = None
        self.thread = threading.Thread(target=self.run)
        self.thread.start()
        world.stack.callback(self.stopping.set)

    def run(self) -> None:
        rng = random.Random(self.tag)

        def key(kind: str, count: int = COUNTERS) -> str:
            return f"{self.tag}{kind}:{rng.randrange(count)}"

        try:
            while not self.stopping.wait(0.01):
                burst = self.client.pipeline(transaction=rng.random() < 0.3)
                for _ in range(90):
                    burst.incr(key("counter"))
                burst.rpush(key("list"), self.increments).lpop(key("list")).hincrby(key("hash"), key("field"), 1)
                burst.mset({key("key", 5000): self.increments, key("key", 5000): "x"})
                burst.delete(key("key", 5000), key("key", 5000)).set(key("session"), "x", ex=100_000)
                burst.sadd(key("set"), rng.randrange(9)).spop(key("set")).zincrby(key("zset"), 0.5, "member")
                burst.execute()
                self.increments += 90
        except Exception as error:
            self.failure = error

    def write_more(self) -> None:
        goal = self.increments + 1000
        wait("writes", lambda: self.failure or self.increments >= goal)

    def stop(self) -> int:
        """Returns the number of increments."""
        self.stopping.set()
        self.thread.join()
        assert self.failure is None, self.failure
        return self.increments


class Relay:
    """Passes connections on to a port. It can lose the replies to batches with INCR, or keep requests back from a word on."""

    def __init__(self, world: World, port: int) -> None:
        self.port, self.to = world.port(), port
        self.replies_to_lose = 0
        self.word_to_hold: bytes | None = None
        # Runs before a request with the word is passed on.
        self.before_word: tuple[bytes, Callable[[], Any]] | None = None
        # A text in replies, and the one that the client gets instead.
        self.replacement = (b"", b"")
        self.held: list[tuple[socket.socket, bytearray]] = []
        self.late_replies = b""
        self.listener = world.stack.enter_context(socket.create_server(("127.0.0.1", self.port)))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                client, server = self.listener.accept()[0], socket.create_connection(("127.0.0.1", self.to))
                state: dict[str, Any] = {}
                for direction in (self.requests, self.replies):
                    threading.Thread(target=direction, args=(client, server, state), daemon=True).start()

    def requests(self, client: socket.socket, server: socket.socket, state: dict[str, Any]) -> None:
        with suppress(OSError):
            while data := client.recv(1 << 20):
                # The ACL check names commands without running them.
                if b"acl_check_cmd" in data:
                    server.sendall(data)
                    continue
                if self.before_word and self.before_word[0] in data:
                    self.before_word[1]()
                if self.word_to_hold and self.word_to_hold in data and "held" not in state:
                    start = data.index(self.word_to_hold)
                    server.sendall(data[:start])
                    data, state["held"] = data[start:], bytearray()
                    self.held.append((server, state["held"]))
                if "held" in state:
                    state["held"] += data
                    continue
                state["is_losing"] = state.get("is_losing") or b"INCR" in data and self.replies_to_lose > 0
                server.sendall(data)

    def replies(self, client: socket.socket, server: socket.socket, state: dict[str, Any]) -> None:
        with suppress(OSError):
            while data := server.recv(1 << 20):
                if "held" in state:
                    self.late_replies += data
                elif state.get("is_losing"):
                    self.replies_to_lose -= 1
                    client.shutdown(socket.SHUT_RDWR)
                    return
                else:
                    client.sendall(data.replace(*self.replacement))

    def hold(self, word: bytes) -> None:
        """Returns when requests are kept back, and no more of them have come for a while."""
        self.word_to_hold, sizes = word, [0]

        def is_complete() -> bool:
            sizes.append(sum(len(data) for _, data in self.held))
            return len(sizes) > 25 and sizes[-25] == sizes[-1] > 0

        wait("requests that are kept back", is_complete)

    def release(self) -> None:
        """Delivers the requests that were kept back, and waits until the target has refused one."""
        self.late_replies, self.word_to_hold = b"", None
        while self.held:
            server, data = self.held.pop()
            server.sendall(data)
        wait("the refusal of a late batch", lambda: b"IMPORTLOST" in self.late_replies)
