#!/usr/bin/env python3
"""Records a backup and a log archive with many kinds of entries.

Usage: record_archive.py BINARY OUTPUT.tar.gz

Needs redis-cli 7, GNU tar and the loopback ports 28100 to 28200.
"""

import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from record import PORT, call, fill

ENDPOINT = PORT + 100
PEER = f"127.0.0.1:{PORT + 98}"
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


def write(binary, backups):
    """Runs the workload, and returns the backup that precedes most of it."""

    def operate(*arguments):
        subprocess.run([binary, "cluster", *arguments, "--server", PEER], check=True)

    call("SET", "before", "0")
    with subprocess.Popen([*REDIS_CLI, "BLMOVE", "{q}in", "{q}out", "LEFT", "LEFT", "0"]):
        # The backup gets a session and a blocked command.
        time.sleep(8)
        base = max(backups.glob("*/manifest.json")).parent
        call("RPUSH", "{q}in", "job")
    subprocess.run([*REDIS_CLI, "-x", "SET", "chunked"], input=b"x" * 2_500_000, check=True)
    call("FLUSHALL", port=ENDPOINT)
    call("INCR", "endpoint", port=ENDPOINT)
    subprocess.run(REDIS_CLI, input=b"MULTI\nINCR transaction\nINCR transaction\nEXEC\n", check=True)
    call("SET", "expiring", "0", "PX", "10")
    fill("early")
    operate("add-shard")
    fill("late")
    call("SET", "last", "3")
    time.sleep(5)
    return base


def record(binary, output, root):
    backups = root / "backups"
    (root / "kvorum.toml").write_text(CONFIG)
    with subprocess.Popen([binary, "server", "--config", "kvorum.toml"], cwd=root) as server:
        try:
            time.sleep(3)
            subprocess.run([binary, "cluster", "create", "--servers", PEER, "--shards", "2"], check=True)
            base = write(binary, backups)
        finally:
            server.terminate()
    for folder in set(backups.glob("*-scheduled")) - {base}:
        shutil.rmtree(folder)
    subprocess.run(["tar", "--owner=0", "--group=0", "-czf", output, "-C", root, "backups"], check=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as directory:
        record(Path(sys.argv[1]).resolve(), sys.argv[2], Path(directory))
