"""Clusters of levels 2 and 3 in the states that make an upgrade hard: `COMMIT-old-levels.tar.gz`.

Only 0.4.0 can record them, because no later release serves these levels.
"""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .directories import base_port
from .release import PORT, Release, call, pack, peer, until

# These keys are on the first shard, in the slot 3300.
MOVING_KEYS = [f"{{b}}{number}" for number in range(120)]
Servers = dict[int, subprocess.Popen[bytes]]


@contextmanager
def cluster(release: Release, folder: Path, level: int, count: int, shape: str) -> Iterator[Servers]:
    """Runs servers that act as the version of this level, and kills them afterwards."""
    servers: Servers = {}
    try:
        for server in range(1, count + 1):
            config = folder / f"server-{server}/kvorum.toml"
            config.parent.mkdir(parents=True)
            config.write_text(f"base-port = {base_port(server)}\nsentinel-port = 0\n")
            with (folder / "log").open("a") as log:
                variables = {**os.environ, "KVORUM_FEATURE_LEVEL": str(level)}
                servers[server] = subprocess.Popen([release.binary, "server", "--config", config], env=variables, stderr=log)
        peers = ",".join(peer(base_port(server)) for server in servers)
        create = [release.binary, "cluster", "create", "--servers", peers, *shape.split()]
        until("the cluster is created", lambda: subprocess.run(create, check=True))
        until("the first shard serves", lambda: call("DEL", "b") == 0)
        yield servers
    finally:
        for process in servers.values():
            process.kill()
            process.wait()


def expect(folder: Path, reads: list[list[str]]) -> None:
    lines = [json.dumps([folder.name, 0, read, call(*read)]) + "\n" for read in reads]
    (folder / "expected.txt").write_text("".join(lines))


def migration(release: Release, folder: Path, level: int, is_handed_over: bool) -> None:
    """With `is_handed_over`, the target has the slots, but the meta group has had no majority to record that."""
    shape = "--shards 4 --replicas 1" if is_handed_over else "--shards 4"
    with cluster(release, folder, level, 3, shape) as servers:
        for key in MOVING_KEYS:
            call("SETRANGE", key, "50000", key)
        expect(folder, [["GETRANGE", key, "50000", "-1"] for key in MOVING_KEYS])
        # Shards 0 and 3 are both on server 1.
        release.operate("cluster", "move-slots", "--slots", "3000-4000", "--to", "3", "--bandwidth", "1mb", "--no-wait")
        time.sleep(2)
        if is_handed_over:
            servers[2].kill()
            servers[3].kill()
            until("the target has the keys", lambda: call("DBSIZE", port=PORT + 3) == len(MOVING_KEYS))


def full_cache(release: Release, folder: Path, level: int) -> None:
    with cluster(release, folder, level, 1, "--mode standalone"):
        call("CONFIG", "SET", "maxmemory", "1mb", "maxmemory-policy", "allkeys-lru")
        for batch in range(300):
            call("EVAL", "for i = 1, 100 do redis.call('xadd', ARGV[1] .. ':' .. i, '1-1', 'a', i) end", "0", str(batch))
        time.sleep(2)
        if call("DBSIZE") == 30_000:
            raise RuntimeError("the cache is not full")
        expect(folder, [["DBSIZE"], ["XRANGE", "299:100", "-", "+"]])
        release.operate("backup", "--to", folder / "backup")


def record(release: Release, root: Path) -> None:
    for level in (2, 3):
        migration(release, root / f"migrating-{level}", level, is_handed_over=False)
        migration(release, root / f"handed-over-{level}", level, is_handed_over=True)
        full_cache(release, root / f"cache-{level}", level)
    with cluster(release, root / "one-database", 3, 1, "--shards 3"):
        expect(root / "one-database", [["DBSIZE"]])
    pack(release.fixture("-old-levels.tar.gz"), root, *sorted(folder.name for folder in root.iterdir()))
