"""Servers and importers for the scenarios. All of them listen on loopback, and end with their scenario."""

import os
import signal
import socket
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import redis
import waiting
from redis.backoff import NoBackoff
from redis.retry import Retry

# How long a condition may take on a loaded machine.
TIMEOUT_SECONDS = 120 + int(os.environ.get("KVORUM_KEYS", "0")) // 5000
# The first of a thousand ports that belong to this program.
BASE_PORT = int(os.environ.get("KVORUM_BASE_PORT", "30000"))

wait = partial(waiting.wait, timeout=TIMEOUT_SECONDS)


def connect(port: int, **options: Any) -> redis.Redis:
    """A client that repeats no command, and leaves replies as they are."""
    retry = Retry(NoBackoff(), 0)
    client = redis.Redis("127.0.0.1", port, protocol=2, retry=retry, socket_timeout=TIMEOUT_SECONDS, **options)
    for name in set(client.response_callbacks) - {"INFO"}:
        del client.response_callbacks[name]
    return client


class Process:
    """A program whose outputs go to one file."""

    def __init__(self, world: "World", command: list[Any], env: dict[str, str] | None = None) -> None:
        self.log = world.path("log")
        with self.log.open("wb") as log:
            self.child = subprocess.Popen(
                [str(word) for word in command],
                cwd=world.dir,
                env=os.environ | (env or {}),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        world.stack.callback(self.kill)

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def check_alive(self) -> bool:
        assert self.child.poll() is None, f"exit code {self.child.returncode}:\n{self.output()}"
        return True

    def expect(self, text: str, times: int = 1) -> None:
        wait(repr(text), lambda: self.output().count(text) >= times or not self.check_alive())

    def press_enter(self) -> None:
        assert self.child.stdin
        self.child.stdin.write(b"\n")
        self.child.stdin.flush()

    def finish(self, *texts: str, code: int = 0) -> str:
        """Waits for the end, which must have this exit code and these texts."""
        self.child.wait(TIMEOUT_SECONDS)
        output = self.output()
        assert self.child.returncode == code, f"exit code {self.child.returncode}:\n{output}"
        assert all(text in output for text in texts), f"{texts} are not all in:\n{output}"
        return output

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


class Redis:
    """A server of Redis or Valkey."""

    def __init__(self, world: "World", *flags: Any, program: str = "redis-server", folder: Path | None = None) -> None:
        self.port, self.dir = world.port(), folder or world.path("redis")
        self.dir.mkdir(exist_ok=True)
        self.url = f"redis://127.0.0.1:{self.port}"
        usual = ["--bind", "127.0.0.1", "--port", self.port, "--dir", self.dir, "--save", ""]
        usual += ["--repl-diskless-sync-delay", 0, "--repl-backlog-size", "256mb"]
        if program != os.environ.get("REDIS6"):
            usual += ["--enable-debug-command", "yes"]
        self.process = Process(world, [program, *usual, *flags])
        self.client = connect(self.port)
        wait("Redis", lambda: self.process.check_alive() and self.client.dbsize() >= 0)

    def save(self) -> Path:
        self.client.execute_command("SAVE")
        return self.dir / "dump.rdb"

    def rewrite_aof(self) -> Path:
        def is_idle() -> bool:
            info: Any = self.client.info("persistence")
            return not info["aof_rewrite_in_progress"] and not info["aof_rewrite_scheduled"]

        self.client.execute_command("BGREWRITEAOF")
        wait("the rewrite", is_idle)
        return self.dir / "appendonlydir"


class Kvorum:
    """A playground. Without shards it is in standalone mode."""

    def __init__(
        self,
        world: "World",
        servers: int,
        shards: int = 0,
        has_tls: bool = False,
        more_flags: tuple[Any, ...] = (),
    ) -> None:
        self.dir, self.shards = world.path("kvorum"), max(shards, 1)
        self.bases = [world.hundred_ports() for _ in range(servers)]
        self.address = ",".join(f"127.0.0.1:{base}" for base in self.bases)
        self.options: dict[str, Any] = {"ssl": True, "ssl_ca_certs": self.dir / "tls/ca.crt"} if has_tls else {}
        flags = ["--data", self.dir, "--servers", servers, "--base-port", self.bases[0]]
        flags += ["--shards", shards] if shards else ["--mode", "standalone", "--leader-port", 0]
        for port in ["--proxy-port", "--sentinel-port"]:
            if port not in more_flags:
                flags += [port, 0]
        self.process = world.kvorum("dev", *flags, *["--tls"] * has_tls, *more_flags)
        self.alive = set(range(servers))
        world.stack.callback(self.stop)
        if has_tls:
            wait("the certificates", lambda: self.process.check_alive() and (self.dir / "tls/secret").exists())
        self.leaders()

    def leader_port(self, shard: int) -> int:
        def leads(port: int) -> bool:
            try:
                client = connect(port, **self.options)
                # A server that has no cluster yet calls itself a master, too.
                info: Any = client.info()
                is_leader = info.get("raft_role") == "leader" and client.execute_command("ROLE")[0] == b"master"
                return bool(is_leader and client.dbsize() >= 0)
            except redis.RedisError:
                return False

        ports = [base + shard for base in self.bases]
        return wait("a leader", lambda: self.process.check_alive() and next(filter(leads, ports), 0))

    def leaders(self, db: int = 0) -> list[redis.Redis]:
        return [connect(self.leader_port(shard), db=db, **self.options) for shard in range(self.shards)]

    def keys(self) -> int:
        return sum(leader.dbsize() for leader in self.leaders())

    def ask(self, *command: Any) -> Any:
        """Sends a command with keys to the shard that has them."""
        for leader in self.leaders():
            try:
                return leader.execute_command(*command)
            except redis.exceptions.MovedError:
                continue
        raise AssertionError(f"no shard takes {command}")

    def kill_leader(self) -> None:
        self.kill(self.bases.index(self.leader_port(0)))

    def kill(self, server: int) -> None:
        self.alive.remove(server)
        os.kill(int((self.dir / f"server-{server + 1}/pid").read_text()), signal.SIGKILL)

    def stop(self) -> None:
        """Frees the ports for the next scenario."""
        for server in list(self.alive):
            with suppress(FileNotFoundError, ProcessLookupError):
                self.kill(server)
        wait("free ports", lambda: not any(is_taken(base + offset) for base in self.bases for offset in (0, 98, 99)))

    def import_mode(self) -> bytes:
        return bytes(self.leaders()[0].execute_command("CONFIG", "GET", "import-mode")[1])


def is_taken(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return True
        return False


class World:
    """The directory, ports and processes of one scenario."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.dir = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        self.names = 0
        self.ports = iter(range(BASE_PORT, BASE_PORT + 100))
        self.hundreds = iter(range(BASE_PORT + 100, BASE_PORT + 1000, 100))

    def path(self, kind: str) -> Path:
        self.names += 1
        return self.dir / f"{kind}-{self.names}"

    def file(self, content: bytes) -> Path:
        path = self.path("file")
        path.write_bytes(content)
        return path

    def port(self) -> int:
        return next(port for port in self.ports if not is_taken(port))

    def hundred_ports(self) -> int:
        return next(self.hundreds)

    def kvorum(self, *words: Any, env: dict[str, str] | None = None) -> Process:
        return Process(self, [Path(os.environ["KVORUM_BIN"]).resolve(), *words], env)

    def importer(self, source: Any, target: Kvorum, *flags: Any) -> Process:
        return self.kvorum("import", "--from", source, "--to", target.address, *flags)
