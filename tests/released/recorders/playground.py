"""A playground with its backup and its console history: `COMMIT-playground.tar.gz` and `COMMIT-history/`."""

import json
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

from .dataset import expected, fill
from .release import PORT, Release, call, pack


def console(path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{PORT + 99}/console/{path}") as response:
        return json.load(response)


def record_data(release: Release, playground: Path) -> None:
    reads = fill("snapshot")
    for server in range(3):
        for shard in range(3):
            call("SAVE", port=PORT + 100 * server + shard)
    reads += fill("log")
    release.operate("cluster", "move-slots", "--slots", "0-3000", "--to", "1")
    release.operate("cluster", "handover", "--shard", "1")
    release.operate("backup", "--to", playground / "backup")
    (playground / "expected.txt").write_text(expected("playground", reads))


def read_history():
    """Returns what the console shows, without the newest rows, which may still change."""
    call("CONFIG", "SET", "slowlog-log-slower-than", "0")
    call("KEYS", "*")
    time.sleep(45)
    overview = console("overview")
    now_ms = overview["now_ms"] - 20_000
    spans = {span: console(f"history?span={span}") for span in ["minutes", "hour"]}
    for past in spans.values():
        past["rows"] = [row for row in past["rows"] if row[0] <= now_ms]
        # The history does not store snapshot events.
        past["events"] = [it for it in past["events"] if it["kind"] != "snapshot" and it["at_ms"] <= now_ms]
    return {"cluster_id": overview["cluster"]["id"], "now_ms": now_ms, "spans": spans}


def record(release: Release, root: Path) -> None:
    playground = root / "playground"
    playground.mkdir()
    arguments = [release.binary, "dev", "--data", ".", "--base-port", str(PORT), "--sentinel-port", "0"]
    with subprocess.Popen(arguments, cwd=playground, stdout=subprocess.PIPE, text=True) as dev:
        try:
            if not any(" is up." in line for line in dev.stdout):
                sys.exit("kvorum dev did not start")
            record_data(release, playground)
            history = read_history()
        finally:
            dev.send_signal(signal.SIGINT)
            dev.communicate()
    shutil.copytree(playground / "server-1/history", release.fixture("-history"))
    release.fixture("-history/expected.json").write_text(json.dumps(history) + "\n")
    pack(release.fixture("-playground.tar.gz"), root, "playground")
