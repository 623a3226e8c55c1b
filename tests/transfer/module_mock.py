"""Stands in for a Redis with RedisTimeSeries, RedisJSON and RedisBloom, which the tests do not install.

A Kvorum holds the data. The mock hides its identity and its extension of TS.INFO, and answers PSYNC with a given snapshot.
"""

import socket
import threading
from contextlib import suppress

import rdb
from processes import Kvorum, World, connect

MODULES = (b"timeseries", b"ReJSON", b"bf")
REPLICATION_ID = "1" * 40
# The beginning of a payload of the module type `kvorum-ts`.
NATIVE_SERIES = bytes.fromhex("078192fa2bba6fadb0")


class ModuleMock:
    def __init__(self, world: World, backend: Kvorum, snapshot: bytes = b"", release: int = 81000) -> None:
        self.port = world.port()
        self.url = f"redis://127.0.0.1:{self.port}"
        self.backend_port = backend.leader_port(0)
        self.client = connect(self.backend_port)
        del self.client.response_callbacks["INFO"]
        self.snapshot = snapshot
        self.release = release
        # Module values that DUMP returns instead of the stored ones, by key.
        self.dumps: dict[bytes, bytes] = {}
        self.hidden_info: tuple[str, ...] = ("kvorum", "raft", "master_repl")
        self.offset = 0
        self.replica: socket.socket | None = None
        self.listener = world.stack.enter_context(socket.create_server(("127.0.0.1", self.port)))
        threading.Thread(target=self.accept, daemon=True).start()

    def write(self, *commands: str) -> None:
        """Runs commands and replicates them verbatim."""
        assert self.replica
        for command in commands:
            self.client.execute_command(*command.split())
            self.offset += len(rdb.aof(command))
            self.replica.sendall(rdb.aof(command))

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                sockets = (self.listener.accept()[0], socket.create_connection(("127.0.0.1", self.backend_port)))
                for end in sockets:
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for direction in (self.requests, self.replies):
                    threading.Thread(target=direction, args=sockets, daemon=True).start()

    def requests(self, client: socket.socket, backend: socket.socket) -> None:
        with suppress(OSError), client.makefile("rb") as stream:
            while line := stream.readline():
                words = [stream.read(int(stream.readline()[1:]) + 2)[:-2] for _ in range(int(line[1:]))]
                match words:
                    case [b"REPLCONF", b"ACK", _]:
                        continue
                    case [b"PSYNC", _, offset] if int(offset) == self.offset + 1:
                        self.replica = client
                        client.sendall(b"+CONTINUE\r\n")
                        continue
                    case [b"PSYNC", *_]:
                        self.replica = client
                        client.sendall(f"+FULLRESYNC {REPLICATION_ID} 0\r\n${len(self.snapshot)}\r\n".encode() + self.snapshot)
                        continue
                    case [b"INFO", *sections]:
                        words = [b"ECHO", self.info(sections)]
                    case [b"HELLO", _]:
                        modules = b", ".join(b"{'name', '%s', 'ver', %d}" % (name, self.release) for name in MODULES)
                        words = [b"EVAL_RO", b"return {'modules', {%s}}" % modules, b"0"]
                    case [b"DUMP", key] if key in self.dumps:
                        words = [b"ECHO", b"\x07" + self.dumps[key] + b"\x0e\0" + bytes(8)]
                    case [b"RESTORE", _, _, payload, *_] if payload.startswith(NATIVE_SERIES):
                        words[3] = b"unreadable"
                    case [b"TS.INFO", key, _]:
                        words = [b"TS.INFO", key]
                backend.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))

    def replies(self, client: socket.socket, backend: socket.socket) -> None:
        with suppress(OSError):
            while data := backend.recv(1 << 20):
                client.sendall(data)

    def info(self, sections: list[bytes]) -> bytes:
        lines = self.client.execute_command("INFO", *sections).decode().splitlines()
        lines = [line for line in lines if not line.startswith(self.hidden_info)]
        return "\r\n".join([*lines, f"master_replid:{REPLICATION_ID}", f"master_repl_offset:{self.offset}", ""]).encode()
