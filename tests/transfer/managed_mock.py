"""A proxy that makes a Redis look like Azure's services: missing commands, reduced INFO, hidden shards and expiring tokens."""

import socket
import threading
from contextlib import suppress

from processes import Redis, World, connect
from redis.crc import key_slot

BLOCKED = {b"SYNC", b"PSYNC", b"REPLCONF", b"ROLE", b"DEBUG"}
HIDDEN_INFO = (b"master_repl", b"second_repl", b"repl_", b"maxmemory")
# Confines a script to its declared key.
ONE_KEY = b"""local real = redis
local function confined(run) return function(name, key, ...)
  if key and key ~= KEYS[1] then error('Lua script attempted to access a non local key') end
  if key then return run(name, key, ...) end
  return run(name)
end end
local redis = setmetatable({call = confined(real.call), pcall = confined(real.pcall)}, {__index = real})
"""


def reply(lua: str) -> list[bytes]:
    return [b"EVAL", f"return {lua}".encode(), b"0"]


class ManagedMock:
    """`policy` is `none`, `enterprise` or `oss`. With `oss`, `shards` has the mocks of all shards."""

    def __init__(self, world: World, backend: Redis, policy: str = "none") -> None:
        self.backend = backend
        self.policy = policy
        self.shards = [self]
        self.port = world.port()
        self.url = f"redis://127.0.0.1:{self.port}"
        self.logins: dict[socket.socket, bytes] = {}
        self.scans = 0
        # The next write with this value is kept in `held`, and its connection is closed.
        self.value_to_hold: bytes | None = None
        self.held: list[bytes] = []
        self.listener = world.stack.enter_context(socket.create_server(("127.0.0.1", self.port)))
        threading.Thread(target=self.accept, daemon=True).start()

    def disconnect(self, token: bytes = b"") -> None:
        for client in [client for client, login in self.logins.copy().items() if login == token]:
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                sockets = (self.listener.accept()[0], socket.create_connection(("127.0.0.1", self.backend.port)))
                self.logins[sockets[0]] = b""
                for end, direction in zip(sockets, (self.requests, self.replies), strict=True):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=direction, args=sockets, daemon=True).start()

    def requests(self, client: socket.socket, backend: socket.socket) -> None:
        with suppress(OSError, ValueError), client.makefile("rb") as stream:
            while line := stream.readline():
                words = [stream.read(int(stream.readline()[1:]) + 2)[:-2] for _ in range(int(line[1:]))]
                if self.value_to_hold and any(self.value_to_hold in word for word in words):
                    self.held, self.value_to_hold = words, None
                    client.shutdown(socket.SHUT_RDWR)
                    break
                words = self.translate(client, words)
                backend.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        del self.logins[client]

    def translate(self, client: socket.socket, words: list[bytes]) -> list[bytes]:
        self.scans += words[0] == b"SCAN"
        match words:
            case [name, *_] if name in BLOCKED:
                return reply("{err = 'ERR unknown command'}")
            case [b"AUTH", *_, token]:
                self.logins[client] = token
                return reply("{ok = 'OK'}")
            case [b"INFO", *sections]:
                with connect(self.backend.port) as direct:
                    del direct.response_callbacks["INFO"]
                    lines = direct.execute_command("INFO", *sections).splitlines()
                text = b"".join(line + b"\r\n" for line in lines if not line.startswith(HIDDEN_INFO))
                return [b"ECHO", text.replace(b"cluster_enabled:0", b"cluster_enabled:%d" % (self.policy == "oss"))]
            case [b"CLUSTER", b"SLOTS"] if self.policy == "oss":
                width = 16384 // len(self.shards)
                ranges = (f"{{{n * width}, {(n + 1) * width - 1}, {{'127.0.0.1', {it.port}}}}}" for n, it in enumerate(self.shards))
                return reply(f"{{{', '.join(ranges)}}}")
            case [b"EVAL", script, count, *rest] if self.policy != "none":
                if len({key_slot(key) for key in rest[: int(count)]}) > 1:
                    return reply("{err = 'CROSSSLOT Keys in request do not hash to the same slot'}")
                return [b"EVAL", ONE_KEY + script, count, *rest]
        return words

    def replies(self, client: socket.socket, backend: socket.socket) -> None:
        with suppress(OSError):
            while data := backend.recv(1 << 20):
                client.sendall(data)
