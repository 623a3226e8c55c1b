"""Lets a real server write the files in crates/transfer/tests/data, with the description that an import must give.

    python tests/transfer/make_files.py redis-8.8 /path/to/redis-server
    python tests/transfer/make_files.py valkey-9.1 /path/to/valkey-server

The servers are conda-forge's packages `redis-server` 8.8.0 and `valkey-server` 9.1.0.
"""

import json
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import dataset
from processes import Redis, World

DATA = Path(__file__).resolve().parents[2] / "crates/transfer/tests/data"


def write(world: World, folder: Path, program: str, has_field_deadlines: bool) -> Redis:
    """Writes the same data as dump.rdb, as an AOF directory with a snapshot and commands, and as commands.aof."""
    server = Redis(world, *dataset.SETTINGS, "--appendonly", "yes", "--appendfsync", "always", program=program)
    dataset.fill(server.client, has_field_deadlines)
    aof = server.rewrite_aof()
    dataset.send(server.client, "CONFIG SET aof-timestamp-enabled yes")
    dataset.change(server.client, has_field_deadlines)
    shutil.copytree(aof, folder / "appendonlydir")
    shutil.copy(server.save(), folder)
    dataset.send(server.client, "CONFIG SET aof-use-rdb-preamble no")
    shutil.copy(next(server.rewrite_aof().glob("*.base.aof")), folder / "commands.aof")
    (folder / "expected.json").write_text(json.dumps(dataset.describe([server.client]), indent=0) + "\n")
    return server


def write_unsupported(server: Redis, folder: Path) -> None:
    """Writes the data of Redis 8.8 that Kvorum cannot take, and two keys that it can."""
    dataset.send(
        server.client,
        *("FLUSHALL", "SET plain 1", "XADD idempotent IDMP producer once * a b", "VADD vectors VALUES 2 1 0 a"),
        *("ARSET array 0 text 5 1.5 a-longer-text-than-the-others", "ARINSERT cursor a", "XADD released 1-1 a b"),
        *("XGROUP CREATE released g 0", "XREADGROUP GROUP g c STREAMS released >", "XNACK released g FAIL IDS 1 1-1"),
        *("SET elsewhere 1", "MOVE elsewhere 3"),
    )
    shutil.copy(server.save(), folder / "unsupported.rdb")


def main(name: str, program: str) -> None:
    shutil.rmtree(DATA / name, ignore_errors=True)
    with ExitStack() as stack:
        server = write(World(stack), DATA / name, program, has_field_deadlines=True)
        if name.startswith("redis"):
            write_unsupported(server, DATA / name)


if __name__ == "__main__":
    main(*sys.argv[1:])
