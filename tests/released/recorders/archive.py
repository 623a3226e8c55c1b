"""A backup and a log archive with many kinds of entries: `COMMIT-archive.tar.gz`."""

import shutil
import subprocess
import time
from pathlib import Path

from .dataset import CASES_ACROSS_SLOTS, fill, transaction
from .release import PORT, Release, call, pack, peer

ENDPOINT = PORT + 100
REDIS_CLI = ["redis-cli", "-e", "-p", str(ENDPOINT)]
CONFIG = f"""
dir = "data"
base-port = {PORT}
endpoint-port = {ENDPOINT}
sentinel-port = 0
backup-to = "backups"
backup-interval = 3
backup-keep = 100
backup-log = true
"""


def write(release: Release, backups: Path) -> Path:
    """Runs the workload, and returns the backup that precedes most of it."""
    call("SET", "before", "0")
    with subprocess.Popen([*REDIS_CLI, "BLMOVE", "{q}in", "{q}out", "LEFT", "LEFT", "0"]):
        # The backup gets a session and a blocked command.
        time.sleep(8)
        base = max(backups.glob("*/manifest.json")).parent
        call("RPUSH", "{q}in", "job")
    subprocess.run([*REDIS_CLI, "-x", "SET", "chunked"], input=b"x" * 2_500_000, check=True)
    call("FLUSHALL", port=ENDPOINT)
    call("INCR", "endpoint", port=ENDPOINT)
    transaction("INCR transaction", "INCR transaction", "SET {a}across 4", "SET {b}across 5", port=ENDPOINT)
    call("SET", "pinned", "6", port=ENDPOINT, db=3)
    call("SET", "expiring", "0", "PX", "10")
    fill("early")
    release.operate("cluster", "add-shard")
    release.operate("cluster", "move-db", "3", "--to", "2")
    fill("late")
    fill("across", CASES_ACROSS_SLOTS, ENDPOINT)
    call("SET", "last", "3")
    time.sleep(5)
    return base


def record(release: Release, root: Path) -> None:
    backups = root / "backups"
    (root / "kvorum.toml").write_text(CONFIG)
    with subprocess.Popen([release.binary, "server", "--config", "kvorum.toml"], cwd=root) as server:
        try:
            time.sleep(3)
            subprocess.run([release.binary, "cluster", "create", "--servers", peer(), "--shards", "2"], check=True)
            base = write(release, backups)
        finally:
            server.terminate()
    for folder in set(backups.glob("*-scheduled")) - {base}:
        shutil.rmtree(folder)
    pack(release.fixture("-archive.tar.gz"), root, "backups")
