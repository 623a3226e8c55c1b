"""Data directories with their backups and log archives: `COMMIT.tar.gz` and `COMMIT.expected.txt`.

Each cluster has a snapshot and a tail of the log behind it.
"""

import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .dataset import CASES, CASES_ACROSS_SLOTS, Command, expected, fill, transaction
from .release import PORT, Release, call, pack, peer, until

# The endpoint of server 1. That of each further server has the next port.
ENDPOINT = PORT + 300
# The start of a shard's snapshot that has a lock or an outbox.
SNAPSHOT_DURING_AN_EPOCH = b"KvS\x04"
SLOW_SCRIPT = "redis.call('incr', '{a}slow') redis.call('incr', '{b}slow') for i = 1, 20000000 do end"


def base_port(server: int) -> int:
    return PORT + 100 * (server - 1)


class Cluster:
    """Servers in `server-N` below a folder, and the reads that show their data."""

    def __init__(self, release: Release, folder: Path) -> None:
        self.release = release
        self.folder = folder
        self.servers: dict[int, subprocess.Popen[bytes]] = {}
        self.reads: dict[int, list[Command]] = {}

    def start(self, server: int, settings: str = "") -> None:
        config = self.folder / f"server-{server}/kvorum.toml"
        config.parent.mkdir(parents=True)
        ports = f"base-port = {base_port(server)}\nendpoint-port = {ENDPOINT + server - 1}\nsentinel-port = 0\n"
        config.write_text(f'{ports}backup-to = "../archive"\nbackup-log = true\n{settings}')
        with (self.folder / "log").open("a") as log:
            command = [self.release.binary, "server", "--config", config]
            self.servers[server] = subprocess.Popen(command, stdout=log, stderr=log)

    def create(self, servers: int, *shape: str) -> None:
        for server in range(1, servers + 1):
            self.start(server)
        peers = ",".join(peer(base_port(server)) for server in self.servers)
        create = [self.release.binary, "cluster", "create", "--servers", peers, *shape]
        until("the cluster is created", lambda: subprocess.run(create, check=True))
        until("the archive has a base", lambda: list(self.folder.glob("archive/log-*/*/bases/*")))

    def operate(self, line: str) -> None:
        self.release.operate("cluster", *line.split())

    def fill(self, prefix: str) -> None:
        for db in (0, 3):
            reads = self.reads.setdefault(db, [["DBSIZE"]])
            reads += fill(prefix, CASES + CASES_ACROSS_SLOTS, ENDPOINT, db)
        transaction(f"INCR {{a}}{prefix}", f"INCRBY {{b}}{prefix} 2", port=ENDPOINT)
        self.reads[0].append(["MGET", f"{{a}}{prefix}", f"{{b}}{prefix}"])

    def save(self, shards: int) -> None:
        for server in self.servers:
            for shard in range(shards):
                call("SAVE", port=base_port(server) + shard)

    def save_during_an_epoch(self) -> None:
        """Leaves each replica of server 1 with a snapshot in which a request across shards is unfinished."""

        def has_such_a_snapshot(shard: int) -> bool:
            call("SAVE", port=PORT + shard)
            snapshots = self.folder.glob(f"server-1/snapshots/group-{shard + 1:016x}/*.kvs")
            return SNAPSHOT_DURING_AN_EPOCH in max(snapshots).read_bytes()

        repeat = ["redis-cli", "-e", "-p", str(ENDPOINT), "-r", "40", "EVAL", SLOW_SCRIPT, "0"]
        with subprocess.Popen(repeat, stdout=subprocess.DEVNULL):
            until("the coordinator has an unfinished request", lambda: has_such_a_snapshot(0))
            until("the participant has a lock", lambda: has_such_a_snapshot(1))
        self.reads[0].append(["MGET", "{a}slow", "{b}slow"])

    def expected(self) -> str:
        """Takes a backup, waits until the archive has all writes, and returns the expected replies."""
        self.release.operate("backup", "--to", self.folder / "backup")
        time.sleep(15)
        return "".join(expected(self.folder.name, reads, ENDPOINT, db) for db, reads in self.reads.items())

    def stop(self, server: int) -> None:
        self.servers[server].terminate()
        self.servers.pop(server).wait()

    def kill(self, server: int) -> None:
        self.servers[server].kill()
        self.servers.pop(server).wait()


@contextmanager
def killed_at_the_end(release: Release, folder: Path) -> Iterator[Cluster]:
    cluster = Cluster(release, folder)
    try:
        yield cluster
    finally:
        for server in list(cluster.servers):
            cluster.kill(server)


def standalone_stopped(cluster: Cluster) -> str:
    cluster.create(1, "--mode", "standalone")
    cluster.fill("snapshot")
    cluster.save(1)
    cluster.fill("log")
    replies = cluster.expected()
    cluster.stop(1)
    return replies


def converted_killed(cluster: Cluster) -> str:
    """The conversion and a new shard follow the snapshot."""
    cluster.create(1, "--mode", "standalone")
    cluster.fill("snapshot")
    cluster.save(1)
    cluster.fill("standalone")
    cluster.operate("convert --yes")
    cluster.operate("add-shard")
    cluster.fill("sharded")
    return cluster.expected()


def cluster_killed(cluster: Cluster) -> str:
    """Database 3 migrates before and after the snapshots, and a demotion is undone."""
    cluster.create(3, "--shards", "2")
    cluster.fill("snapshot")
    cluster.operate("move-db 3 --to 1")
    cluster.save(2)
    cluster.save_during_an_epoch()
    cluster.operate("demote")
    cluster.operate("demote --undo")
    cluster.fill("log")
    cluster.operate("move-db 3 --to 0")
    return cluster.expected()


def sites(cluster: Cluster) -> str:
    """Server 1 is a primary that dies. It has not seen that its standby, server 2, was promoted."""
    cluster.create(1, "--shards", "2")
    cluster.fill("primary")
    replies = cluster.expected()
    cluster.kill(1)
    cluster.start(2, f'seeds = "{peer(base_port(2))}"\nrestore-from = "../archive"\nstandby = true\n')
    promote = ["standby", "promote", "--accept-data-loss"]
    until("the standby is promoted", lambda: cluster.release.operate(*promote, base_port=base_port(2)))
    until("the new site serves", lambda: call("DBSIZE", port=ENDPOINT + 1))
    return replies


def record(release: Release, root: Path) -> None:
    names = []
    replies = ""
    for workload in (standalone_stopped, converted_killed, cluster_killed, sites):
        names.append(workload.__name__.replace("_", "-"))
        with killed_at_the_end(release, root / names[-1]) as cluster:
            replies += workload(cluster)
    release.fixture(".expected.txt").write_text(replies)
    pack(release.fixture(".tar.gz"), root, *names)
