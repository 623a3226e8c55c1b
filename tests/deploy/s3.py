#!/usr/bin/env python3
"""Backs a playground up to SeaweedFS on loopback, by command and by schedule, and restores it.

Usage: tests/deploy/s3.py PROGRAM. Needs `weed` and `redis-cli`, and the ports from 25100 to 25999.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

KEYS = {"AWS_ACCESS_KEY_ID": "kvorum", "AWS_SECRET_ACCESS_KEY": "not-a-secret", "AWS_ENDPOINT": "http://127.0.0.1:25903"}
PLACE = "s3://backups/a folder"
TAGS = ["{b}", "{c}", "{a}"]


def run(*words, **variables):
    done = subprocess.run(words, env=os.environ | KEYS | variables, capture_output=True, text=True, timeout=120)
    return done.returncode, done.stdout + done.stderr


def until(what, attempt):
    deadline = time.monotonic() + 90
    while not (outcome := attempt()):
        assert time.monotonic() < deadline, what
        time.sleep(0.3)
    print("ok:", what)
    return outcome


@contextlib.contextmanager
def running(log, *words, **variables):
    with log.open("w") as out:
        process = subprocess.Popen(words, env=os.environ | KEYS | variables, stdout=out, stderr=out)
    try:
        yield
    finally:
        process.terminate()
        process.wait()


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def populate(tag):
    """The command is idempotent, so it can be repeated after a leader change or a timeout."""
    said = run("redis-cli", "-c", "-p", "25100", "DEBUG", "POPULATE", "200000", tag, "100")[1].strip()
    assert said.startswith(("OK", "UNKNOWN", "CLUSTERDOWN", "TRYAGAIN")), said
    return said == "OK"


def values(port):
    return [run("redis-cli", "-c", "-p", str(port), "GETRANGE", f"{tag}:199999", "0", "-1")[1] for tag in TAGS]


def main(kvorum, folder):
    credentials = [{"accessKey": KEYS["AWS_ACCESS_KEY_ID"], "secretKey": KEYS["AWS_SECRET_ACCESS_KEY"]}]
    identities = [{"name": "kvorum", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}]
    (folder / "s3.json").write_text(json.dumps({"identities": identities}))
    weed = "weed server -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.port=25900 -volume.port=25901 -filer.port=25902 -s3 -s3.port=25903 -s3.port.iceberg=0"
    weed += f" -master.telemetry=false -master.volumeSizeLimitMB=256 -dir={folder} -s3.config={folder}/s3.json"
    # The default gRPC ports are in the ephemeral range, where any outgoing connection can occupy them.
    weed += " -master.port.grpc=25910 -volume.port.grpc=25911 -filer.port.grpc=25912 -s3.port.grpc=25913"
    shell = ["weed", "shell", "-master=127.0.0.1:25900.25910"]

    def playground(name, port, *flags, **variables):
        words = ["dev", "--data", folder / name, "--base-port", str(port), "--sentinel-port", "0", *flags]
        return running(folder / f"{name}.log", kvorum, *words, **variables)

    def has_bucket():
        commands = "s3.bucket.create -name backups\ns3.bucket.list\n"
        return "size:" in subprocess.run(shell, input=commands, capture_output=True, text=True, timeout=60).stdout

    def scheduled():
        return [line for line in run(kvorum, "restore", "--list", "--from", PLACE)[1].splitlines() if line.endswith("-scheduled")]

    with running(folder / "weed.log", *weed.split()):
        until("the server of S3 listens", lambda: listens(25903))
        until("the bucket exists", has_bucket)
        with playground("old", 25100, KVORUM_BACKUP_TO=PLACE, KVORUM_BACKUP_INTERVAL="5", KVORUM_BACKUP_KEEP="2"):
            until("the playground is up", lambda: "is up" in (folder / "old.log").read_text())
            first = until("the schedule has made a backup", scheduled)[0]
            # Each shard has more than one part of an upload.
            for tag in TAGS:
                until(f"the shard of {tag} is filled", lambda tag=tag: populate(tag))
            backup = [kvorum, "backup", "--server", "127.0.0.1:25198", "--to", "s3://backups/manual"]
            code, said = run(*backup)
            assert code == 0 and "keys: 600000," in said, said
            code, said = run(*backup, AWS_SECRET_ACCESS_KEY="wrong")
            assert code == 1 and "403" in said, said
            code, said = run(kvorum, "restore", "--verify", "--from", "s3://backups/manual", SSL_CERT_FILE=os.devnull, SSL_CERT_DIR=str(folder / "none"))
            assert code == 0 and "intact" in said, said
            until("the schedule keeps two", lambda: len(now := scheduled()) == 2 and first not in now)
            expected = values(25100)
            assert all(value.startswith("value:199999") for value in expected), expected
        with playground("new", 25500, "--restore", "s3://backups/manual", "--shards", "5"):
            until("the restored playground is up", lambda: "is up" in (folder / "new.log").read_text())
            assert values(25500) == expected
    print("ok: the restored data are equal")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(os.path.abspath(sys.argv[1]), Path(temporary))
