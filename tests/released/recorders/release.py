"""The released binary, its servers, and the files that are recorded with it."""

import json
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FIXTURES = Path(__file__).resolve().parents[1]
# The base port of the first server. Recorded topologies hold it, so the tests leave it free.
PORT = 28100


def peer(base_port: int = PORT) -> str:
    return f"127.0.0.1:{base_port + 98}"


def call(*command: str, port: int = PORT, db: int = 0) -> Any:
    client = ["redis-cli", "-e", "-c", "-2", "--json", "-p", str(port), "-n", str(db)]
    return json.loads(subprocess.check_output([*client, *command]))


def until(what: str, condition: Callable[[], object]) -> None:
    """Waits until the condition is true. A command that fails in it counts as false."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except subprocess.CalledProcessError:
            pass
        time.sleep(0.1)
    raise TimeoutError(what)


def pack(output: Path, root: Path, *folders: str) -> None:
    # Spare segments hold no data, and a server creates them again.
    left_out = ["--exclude=spare-*.wal", "--exclude=*.log", "--exclude=log"]
    subprocess.run(["tar", "--sparse", "--owner=0", "--group=0", *left_out, "-czf", output, "-C", root, *folders], check=True)


@dataclass
class Release:
    binary: Path
    commit: str
    level: int

    def fixture(self, suffix: str) -> Path:
        return FIXTURES / f"{self.commit}{suffix}"

    def operate(self, *arguments: str | Path, base_port: int = PORT) -> str:
        return subprocess.check_output([self.binary, *arguments, "--server", peer(base_port)], text=True)
