#!/usr/bin/env python3
"""Records a playground, its backup and its console history with the binary of a release.

Usage: record.py BINARY COMMIT

Writes COMMIT-playground.tar.gz and COMMIT-history/ into the directory of this script.
Needs redis-cli 7, GNU tar and the loopback ports 28100 to 28399.
"""

import json
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

PORT = 28100
YEAR_2100_MS = 4102444800000

# Writes, followed by the read that shows their result. `#` stands for a key.
CASES = [
    ["SET # value", "GET #"],
    [f"SET # value PXAT {YEAR_2100_MS}", "PEXPIRETIME #"],
    ["SET # value", "DEL #", "EXISTS #"],
    ["HSET # a 1 b 2", "HGETALL #"],
    ["HSET # a 1 b 2", f"HPEXPIREAT # {YEAR_2100_MS} FIELDS 1 a", "HPEXPIRETIME # FIELDS 2 a b"],
    ["RPUSH # a b c", "LRANGE # 0 -1"],
    ["SADD # a b c", "SPOP #", "SMISMEMBER # a b c"],
    ["ZADD # 1.5 a 2 b", "ZRANGE # 0 -1 WITHSCORES"],
    ["PFADD # a b c", "PFCOUNT #"],
    ["XADD # * f v", "XGROUP CREATE # g 0", "XREADGROUP GROUP g alice STREAMS # >", "XPENDING # g"],
    [
        "TS.CREATE #",
        "TS.CREATE {#}avg",
        "TS.CREATERULE # {#}avg AGGREGATION avg 10",
        "TS.MADD # 1 1 # 2 4 # 11 7",
        "TS.RANGE {#}avg - + LATEST",
    ],
    ["JSON.SET # $ [1,2.5]", "JSON.NUMINCRBY # $[*] 1", "JSON.GET #"],
    ["BF.MADD # a b", "BF.MEXISTS # a b c"],
    ["CF.ADD # a", "CF.ADD # a", "CF.COUNT # a"],
    ["CMS.INITBYDIM # 20 3", "CMS.INCRBY # a 7", "CMS.QUERY # a b"],
    ["TOPK.RESERVE # 2", "TOPK.ADD # a a b", "TOPK.LIST # WITHCOUNT"],
    ["TDIGEST.CREATE #", "TDIGEST.ADD # 1 2 3", "TDIGEST.QUANTILE # 0.5"],
    ["EVAL \"return redis.call('incrby', KEYS[1], 7)\" 1 #", "GET #"],
    ["ACL SETUSER # on >example ~app:* +@read", "ACL GETUSER #"],
    ["CONFIG SET maxmemory-policy allkeys-lfu", "CONFIG GET maxmemory-policy"],
]


def call(*command, port=PORT):
    return json.loads(subprocess.check_output(["redis-cli", "-e", "-c", "-2", "--json", "-p", str(port), *command]))


def console(path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{PORT + 99}/console/{path}") as response:
        return json.load(response)


def fill(prefix):
    """Runs the writes of all cases, and returns their reads."""
    reads = []
    for number, case in enumerate(CASES):
        *writes, read = (shlex.split(line.replace("#", f"{prefix}{number}")) for line in case)
        for write in writes:
            call(*write)
        reads.append(read)
    return reads


def record_data(binary, playground):
    def operate(*arguments):
        subprocess.run([binary, *arguments, "--server", f"127.0.0.1:{PORT + 98}"], check=True)

    reads = fill("snapshot")
    for server in range(3):
        for shard in range(3):
            call("SAVE", port=PORT + 100 * server + shard)
    reads += fill("log")
    operate("cluster", "move-slots", "--slots", "0-3000", "--to", "1")
    operate("cluster", "handover", "--shard", "1")
    operate("backup", "--to", playground / "backup")
    lines = [json.dumps(["playground", 0, read, call(*read)]) + "\n" for read in reads]
    (playground / "expected.txt").write_text("".join(lines))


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


def record(binary, commit, root):
    playground = root / "playground"
    playground.mkdir()
    arguments = [binary, "dev", "--data", ".", "--base-port", str(PORT), "--sentinel-port", "0"]
    with subprocess.Popen(arguments, cwd=playground, stdout=subprocess.PIPE, text=True) as dev:
        try:
            if not any(" is up." in line for line in dev.stdout):
                sys.exit("kvorum dev did not start")
            record_data(binary, playground)
            history = read_history()
        finally:
            dev.send_signal(signal.SIGINT)
            dev.communicate()
    out = Path(__file__).resolve().parent
    shutil.copytree(playground / "server-1/history", out / f"{commit}-history")
    (out / f"{commit}-history/expected.json").write_text(json.dumps(history) + "\n")
    # Spare segments hold no data, and a server creates them again.
    tar = ["tar", "--sparse", "--owner=0", "--group=0", "--exclude=spare-*.wal", "--exclude=*.log", "--exclude=log"]
    subprocess.run([*tar, "-czf", out / f"{commit}-playground.tar.gz", "-C", root, "playground"], check=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as directory:
        record(Path(sys.argv[1]).resolve(), sys.argv[2], Path(directory))
