"""Import and export, between real servers of Redis and Kvorum.

    KVORUM_BIN=target/release/kvorum python tests/transfer/scenarios.py SCENARIO

KVORUM_KEYS sets the size of `psync`, `scan` and `speed`. `speed` is a measurement, which no test runs.
"""

import hashlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from typing import Any

import dataset
import make_files
import redis
from dataset import describe, send
from disturbances import Relay, Writer
from make_files import DATA
from processes import TIMEOUT_SECONDS, Kvorum, Process, Redis, World, connect, wait

KEYS = int(os.environ.get("KVORUM_KEYS", "20000"))
IN_STEP = "The target is in step"
EQUAL = "source and target match"
MOST_MEMORY_BYTES = 200_000_000

noise = random.Random(1).randbytes


def assert_same(found: dict[str, str], expected: dict[str, str]) -> None:
    differing = {key: (found.get(key), expected.get(key)) for key in found | expected if found.get(key) != expected.get(key)}
    assert not differing, differing


def digest(clients: list[redis.Redis]) -> int:
    """DEBUG DIGEST, summed over shards. Each begins with the same hash of the database's number, and adds its keys by XOR."""
    digests = [int(client.execute_command("DEBUG", "DIGEST"), 16) for client in clients]
    empty_database = int(hashlib.sha1(hashlib.sha1(bytes(4)).digest()).hexdigest(), 16)
    total = empty_database
    for of_shard in filter(None, digests):
        total ^= of_shard ^ empty_database
    return total


def assert_cut_over(world: World, sources: list[Redis], target: Kvorum) -> None:
    """The target has the data of the source, and nothing of the import is left."""
    assert target.keys() == sum(source.client.dbsize() for source in sources)
    assert digest(target.leaders()) == digest([source.client for source in sources])
    wait("the end of import-mode", lambda: target.import_mode() == b"no")
    assert not (world.dir / "kvorum-import").exists()


def increments(target: Kvorum, tag: str = "") -> int:
    return sum(int(leader.get(key)) for leader in target.leaders() for key in leader.keys(f"{tag}counter:*"))


def files(world: World) -> None:
    """The files of Redis 7.0, Redis 8 and Valkey 9 give the same data as their servers had."""
    of_7_0 = world.path("files")
    make_files.write(world, of_7_0, "redis-server", has_field_deadlines=False)
    # Before 7.0, the snapshot and the commands behind it were one file.
    parts = sorted((of_7_0 / "appendonlydir").glob("appendonly.aof.[0-9]*"), key=lambda part: part.suffix != ".rdb")
    (of_7_0 / "preamble.aof").write_bytes(b"".join(part.read_bytes() for part in parts))
    for target in (Kvorum(world, 1, shards=3), Kvorum(world, 1)):
        for folder in (of_7_0, DATA / "redis-8.8", DATA / "valkey-9.1"):
            for source in (folder / "dump.rdb", folder / "appendonlydir", *folder.glob("*.aof")):
                for leader in target.leaders():
                    send(leader, "FUNCTION FLUSH")
                world.importer(source, target, "--flush").finish("Imported")
                idle = target.ask("OBJECT", "IDLETIME", "idle")
                assert source.name == "commands.aof" or idle >= dataset.IDLE_SECONDS, (source, idle)
                assert_same(describe(target.leaders()), json.loads((folder / "expected.json").read_text()))
                for leader in target.leaders():
                    assert leader.fcall("price", 0) == 42 and len(leader.execute_command("FUNCTION", "LIST")) == 1


def databases(world: World) -> None:
    """A target in standalone mode takes databases, commands across slots, long commands and large values."""
    source, target = Redis(world, "--appendonly", "yes", "--appendfsync", "always"), Kvorum(world, 1)
    send(source.client, "SET flushed 1", "FLUSHALL", "SET a 1", "RENAME a b", "MOVE b 2", "SET c 1", "SWAPDB 0 5")
    send(source.client, "SADD x 1 2", "SUNIONSTORE y x", "COPY y z DB 7")
    send(connect(source.port, db=9), "INCR gone", "FLUSHDB", "INCR n", "SWAPDB 0 9", "INCR n")
    source.client.rpush("long", *range(20_000))
    source.client.set("large", noise(3 << 20))
    for file in (source.dir / "appendonlydir", source.save()):
        world.importer(file, target, "--flush").finish("Imported")
        assert digest(target.leaders()) == digest([source.client])

    # The key's first deadline passes before the import, and its second does not.
    send(source.client, "SET session a PX 1500", "APPEND session b", "PERSIST session", "SET over a PX 1500")
    shutil.copytree(source.dir / "appendonlydir", copy := world.path("aof"))
    expected = source.client.get("session")
    wait("the first deadline", lambda: source.client.get("over") is None)
    world.importer(copy, target, "--flush").finish("Imported")
    assert target.ask("GET", "session") == expected
    wait("expiry", lambda: target.ask("GET", "over") is None)


def refusals(world: World) -> None:
    """A dry run, a damaged file, unsupported data and a target with keys: nothing is written."""
    target, good = Kvorum(world, 1, shards=2), DATA / "redis-8.8/dump.rdb"
    world.importer(good, target, "--dry-run").finish("The source has", "Nothing was written")
    unsupported = DATA / "redis-8.8/unsupported.rdb"
    names = ("module type vectorset: 1", "type array: 2", "XNACK", "database 3", '"elsewhere"')
    for flags in (["--dry-run"], []):
        world.importer(unsupported, target, *flags).finish(*names, code=1)

    data, damaged = good.read_bytes(), world.path("damaged")
    damaged.write_bytes(data[:2000])
    world.importer(damaged, target).finish(f"{damaged}: truncated at offset 2000", code=1)
    damaged.write_bytes(data.replace(b"the empty key", b"the empty kex"))
    world.importer(damaged, target).finish(str(damaged), f"offset {len(data) - 8}", "checksum", code=1)
    shutil.copytree(DATA / "valkey-9.1/appendonlydir", aof := world.path("aof"))
    increment = next(aof.glob("*.incr.aof"))
    increment.write_bytes(kept := increment.read_bytes()[:-5])
    world.importer(aof, target).finish(f"{increment}: truncated at offset {len(kept)}", code=1)
    increment.unlink()
    world.importer(aof, target).finish(str(increment), code=1)
    damaged.write_bytes(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n*3\r\n$6\r\nRENAME\r\n$1\r\na\r\n$1\r\nb\r\n")
    world.importer(damaged, target).finish("RENAME with cross-slot keys", code=1)
    assert target.keys() == 0

    world.importer(unsupported, target, "--skip-unsupported").finish("Imported 2 keys")
    assert target.ask("XLEN", "idempotent") == 1
    world.importer(good, target).finish("the target has 2 keys", code=1)
    world.importer(f"redis://{target.address}", target, "--flush").finish("is the target", code=1)
    world.importer(good, target, "--flush", "--dry-run").finish("Nothing was written")
    assert target.keys() == 2
    world.importer(good, target, "--replace").finish("Imported")
    assert target.ask("GET", "plain") == b"1" and target.ask("GET", "counter") == b"42"

    # A command that fails in the target ends the import for good.
    damaged.write_bytes(b"*2\r\n$4\r\nINCR\r\n$1\r\na\r\n*3\r\n$5\r\nRPUSH\r\n$1\r\na\r\n$1\r\nb\r\n")
    world.importer(damaged, target, "--flush").finish("RPUSH a: WRONGTYPE", "unfinished", code=1)
    world.importer(damaged, target).finish("cannot continue", code=1)
    world.importer(good, target).finish("unfinished import from another source", code=1)
    assert target.ask("GET", "a") == b"1"


def export(world: World) -> None:
    """Redis 7.0 loads an export, and an import of it gives the same data again."""
    source, cluster, standalone = Redis(world, *dataset.SETTINGS), Kvorum(world, 1, shards=3), Kvorum(world, 1)
    dataset.fill(source.client, has_field_deadlines=False)
    source.client.set("large", noise(3 << 20))
    world.importer(source.save(), cluster).finish()
    (folder := world.path("export")).mkdir()
    file = folder / "dump.rdb"

    def write(target: Kvorum, *flags: str) -> Process:
        return world.kvorum("export", "--from", target.address, "--to", file, *flags)

    write(cluster).finish("1 library", "Redis 7.0 format")
    written = file.read_bytes()
    write(cluster).finish("exists", code=1)
    assert list(folder.iterdir()) == [file] and file.read_bytes() == written
    loaded = Redis(world, folder=folder)
    assert_same(describe([loaded.client]), describe([source.client]))
    assert loaded.client.fcall("price", 0) == 42

    world.importer(DATA / "valkey-9.1/dump.rdb", cluster, "--flush").finish()
    write(cluster, "--replace").finish("Redis 7.4 format")
    world.importer(file, standalone).finish()
    assert_same(describe(standalone.leaders()), describe(cluster.leaders()))

    send(standalone.leaders(db=4)[0], "SET in-another-database 1")
    before = digest(standalone.leaders())
    write(standalone, "--replace").finish()
    world.importer(file, standalone, "--flush").finish()
    assert digest(standalone.leaders()) == before


def survive(world: World, source: Redis, target: Kvorum, *texts: str) -> None:
    """Imports under writes. The importer is killed while it copies and while it follows, and a leader is killed between."""
    dataset.fill(source.client, has_field_deadlines=False)
    send(source.client, f"DEBUG POPULATE {KEYS} key 32")
    writer, started = Writer(world, source.port), time.monotonic()
    importer = world.importer(source.url, target)
    wait("the first keys", lambda: importer.check_alive() and target.keys() > KEYS // 5)
    importer.kill()
    assert all(text in importer.output() for text in texts), importer.output()
    assert target.import_mode() == b"yes"
    writer.write_more()

    importer = world.importer(source.url, target)
    importer.expect("Resuming")
    wait("more keys", lambda: importer.check_alive() and target.keys() > KEYS // 2)
    target.kill_leader()
    importer.expect(IN_STEP)
    writer.write_more()
    importer.kill()
    send(source.client, "DEL string:binary")

    importer = world.importer(source.url, target)
    importer.expect(IN_STEP)
    send(source.client, "CLIENT KILL TYPE replica", "CLIENT KILL TYPE pubsub")
    writer.write_more()
    written = writer.stop()
    dataset.change(source.client, has_field_deadlines=False)
    stopped = time.monotonic()
    importer.press_enter()
    importer.finish(EQUAL, "The cut-over is done")
    ended = time.monotonic()
    assert increments(target) == written
    assert target.ask("XPENDING", "stream", "workers") == source.client.execute_command("XPENDING", "stream", "workers")
    assert all(leader.fcall("price", 0) == 42 for leader in target.leaders())
    assert_cut_over(world, [source], target)
    print(f"{KEYS} keys, {written} increments: {stopped - started:.1f} s, and {ended - stopped:.1f} s for the cut-over")


def psync(world: World) -> None:
    """A running source is followed as by a replica."""
    survive(world, Redis(world), Kvorum(world, 3, shards=3))


def scan(world: World) -> None:
    """A source that refuses replicas is followed by SCAN, also one without PEXPIRETIME like Redis 6."""
    source, target = Redis(world, "--rename-command", "PSYNC", "", "--rename-command", "SYNC", ""), Kvorum(world, 3)
    world.importer(source.url, target).finish("notify-keyspace-events", code=1)
    send(source.client, "CONFIG SET notify-keyspace-events EA")
    survive(world, source, target, "falling back to SCAN")

    # Without CONFIG nothing shows that notifications are off, so the comparison has to find the changes.
    old = Redis(world, *[word for name in ("CONFIG", "PEXPIRETIME") for word in ("--rename-command", name, "")])
    send(old.client, "SET changed 1", "SET deleted 1", "SET session 1 EX 100000")
    importer = world.importer(old.url, target, "--method", "scan", "--flush")
    importer.expect(IN_STEP)
    send(old.client, "INCR changed", "DEL deleted", "SET new 1")
    importer.press_enter()
    importer.finish("cannot read notify-keyspace-events", EQUAL)
    assert 99_000 < target.ask("TTL", "session") <= 100_001
    assert_cut_over(world, [old], target)


def late_requests(world: World) -> None:
    """No write runs twice when replies are lost, or when the batches of a killed importer arrive late."""
    source, target = Redis(world, "--repl-diskless-sync", "no"), Kvorum(world, 1)
    relay, writer = Relay(world, target.leader_port(0)), Writer(world, source.port)
    importer = world.kvorum("import", "--from", source.url, "--to", f"127.0.0.1:{relay.port}")
    importer.expect(IN_STEP)
    relay.replies_to_lose = 3
    wait("lost replies", lambda: importer.check_alive() and relay.replies_to_lose <= 0)
    relay.hold(b"INCR")
    importer.kill()

    importer = world.importer(source.url, target, "--compare", "all")
    importer.expect(IN_STEP)
    relay.release()
    written = writer.stop()
    importer.child.send_signal(signal.SIGUSR1)
    importer.finish(EQUAL)
    assert increments(target) == written
    assert_cut_over(world, [source], target)

    # The second half of an AOF arrives when another importer has ended.
    aof, relay.word_to_hold = world.path("aof"), b"DECR"
    aof.write_bytes(b"*2\r\n$4\r\nINCR\r\n$2\r\nup\r\n" * 20_000 + b"*2\r\n$4\r\nDECR\r\n$4\r\ndown\r\n" * 20_000)
    importer = world.kvorum("import", "--from", aof, "--to", f"127.0.0.1:{relay.port}", "--flush")
    relay.hold(b"DECR")
    wait("the first half", lambda: target.ask("GET", "up"))
    importer.kill()
    world.importer(aof, target).finish("Resuming", "Imported")
    relay.release()
    assert (target.ask("MGET", "up", "down"), target.keys()) == ([b"20000", b"-20000"], 2)


def cutover(world: World) -> None:
    """The cut-over is refused while the source gets writes or the sides differ. A lost history needs --flush."""
    source, target = Redis(world), Kvorum(world, 1, shards=2)
    send(source.client, "MSET a 1 b 2", "SADD set 1 2", "SET deadline 1 EX 100000")
    world.importer(source.url, target, "--dry-run").finish("4 keys", "Nothing was written")
    assert target.keys() == 0 and not (world.dir / "kvorum-import").exists()
    load = Process(world, ["redis-cli", "-p", source.port, "-r", -1, "-i", 0.001, "INCR", "counter"])
    wait("the load", lambda: source.client.get("counter"))
    importer = world.importer(source.url, target, "--compare", "all")
    importer.expect(IN_STEP)
    importer.press_enter()
    importer.expect(IN_STEP, times=2)
    load.kill()
    for command in ("SET a other", "DEL b", "SADD set 3", "PERSIST deadline", "SET surplus 1"):
        target.ask(*command.split())
    # The last increment may still be on its way to the source.
    wait("the end of the load", lambda: b"cmd=incr" not in source.client.execute_command("CLIENT", "LIST"))
    importer.press_enter()
    importer.finish("still receiving writes", '"surplus" in database 0 differs', "differ in 5 keys", code=1)

    send(source.client, "CONFIG SET repl-backlog-size 16kb")
    for _ in range(40):
        source.client.set("filler", "x" * 20_000)
    world.importer(source.url, target).finish("no longer has the writes", code=1)
    importer = world.importer(source.url, target, "--flush")
    importer.expect(IN_STEP)
    send(source.client, "RENAME a b")
    importer.finish("RENAME with cross-slot keys", code=1)
    world.importer(source.url, target, "--flush", "--once").finish(EQUAL)
    assert_cut_over(world, [source], target)

    # Keys that expire during the cut-over are neither writes nor differences.
    with source.client.pipeline(transaction=False) as sessions:
        for n in range(3000):
            sessions.set(f"session:{n}", 1, px=1 + n).set(f"copy:{n}", 1, px=100_000_000)
        sessions.execute()
    world.importer(source.url, target, "--flush", "--once").finish(EQUAL)


def cluster(world: World) -> None:
    """A Redis Cluster is followed master by master, until it moves a slot."""
    flags = ("--cluster-enabled", "yes", "--notify-keyspace-events", "KA")
    buses = [world.port() for _ in range(3)]
    masters = [Redis(world, *flags, "--cluster-port", bus) for bus in buses]
    for master, slots in zip(masters, ("0 5000", "5001 10000", "10001 16383"), strict=True):
        send(master.client, f"CLUSTER ADDSLOTSRANGE {slots}", f"CLUSTER SET-CONFIG-EPOCH {master.port}")
    for master in masters[1:]:
        send(master.client, f"CLUSTER MEET 127.0.0.1 {masters[0].port} {buses[0]}")
    target = Kvorum(world, 1, shards=2)
    for master in masters:
        wait("the cluster", lambda client=master.client: b"state:ok" in client.execute_command("CLUSTER", "INFO"))
    tags = ("{b}", "{c}", "{a}")
    writers = [Writer(world, master.port, tag) for master, tag in zip(masters, tags, strict=True)]
    importer = world.importer(masters[0].url, target)
    importer.expect(IN_STEP)
    importer.kill()
    importer = world.importer(masters[1].url, target)
    importer.expect(IN_STEP)
    written = [writer.stop() for writer in writers]
    importer.press_enter()
    importer.finish(EQUAL)
    assert [increments(target, tag) for tag in tags] == written
    assert_cut_over(world, masters, target)
    world.importer(masters[0].url, target, "--flush", "--once", "--method", "scan").finish(EQUAL)
    assert_cut_over(world, masters, target)

    importer = world.importer(masters[0].url, target, "--flush")
    importer.expect(IN_STEP)
    receiver = masters[1].client.execute_command("CLUSTER", "MYID")
    masters[0].client.execute_command("CLUSTER", "SETSLOT", 7, "MIGRATING", receiver)
    importer.finish("slot migration", code=1)


def secured(world: World) -> None:
    """Both sides have TLS and users, and no password is printed."""
    target = Kvorum(world, 1, shards=2, has_tls=True)
    tls, port = target.dir / "tls", world.port()
    files = ("--tls-cert-file", tls / "server.crt", "--tls-key-file", tls / "server.key")
    source = Redis(world, "--tls-port", port, *files, "--tls-auth-clients", "no")
    dataset.fill(source.client, has_field_deadlines=False)
    rights = "+@read +@connection +info +psync +replconf"
    send(source.client, f"ACL SETUSER reader on >sesame@1 ~* {rights}")
    send(target.leaders()[0], "ACL SETUSER mover on >sesame-2 ~* +@all")
    target.options |= {"username": "mover", "password": "sesame-2"}
    send(target.leaders()[0], "ACL SETUSER default off")
    ours = ("--cacert", tls / "ca.crt", "--user", "mover")
    theirs = ("--source-cacert", tls / "ca.crt")

    def run(credentials: str, *flags: Any, text: str, code: int = 1, password: str = "sesame-2") -> None:
        env = {"REDISCLI_AUTH": password, "KVORUM_SOURCE_PASSWORD": "sesame@1"}
        words = ("--from", f"rediss://{credentials}@127.0.0.1:{port}", "--to", target.address, "--once", *flags)
        assert "sesame" not in world.kvorum("import", *words, env=env).finish(text, code=code)

    run("reader:sesame-wrong", *ours, *theirs, text="WRONGPASS")
    run("reader:", *ours, *theirs, text="WRONGPASS", password="sesame-wrong")
    run("reader:", *ours, text="certificate")
    run("reader:", *theirs, text="TLS")
    run("reader:", *ours, *theirs, text=EQUAL, code=0)
    run("reader:sesame%401", *ours, *theirs, "--flush", text=EQUAL, code=0)
    assert_cut_over(world, [source], target)
    world.kvorum("export", "--from", target.address, "--to", "out.rdb", *ours, "--pass", "sesame-2").finish("Wrote")


def measured(importer: Process) -> int:
    """Waits for an importer, and returns its peak memory in bytes."""
    _, status, usage = os.wait4(importer.child.pid, 0)
    assert status == 0, importer.output()
    return usage.ru_maxrss * 1024


def speed(world: World) -> None:
    """Prints the times of an import and of `redis-cli --pipe` with the same strings, and the importer's peak memory."""
    source, target = Redis(world), Kvorum(world, 3)
    send(source.client, f"DEBUG POPULATE {KEYS} key 100")
    file, commands = source.save(), world.path("commands")
    with commands.open("wb") as out:
        for n in range(KEYS):
            key, value = b"key:%d" % n, (b"value:%d" % n).ljust(100, b"\0")
            out.write(b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$100\r\n%s\r\n" % (len(key), key, value))
    expected, piped, imported, memory = digest([source.client]), [], [], 0
    for _ in range(3):
        send(target.leaders()[0], "FLUSHALL")
        started = time.monotonic()
        with commands.open("rb") as stdin:
            pipe = ["redis-cli", "-p", str(target.leader_port(0)), "--pipe"]
            subprocess.run(pipe, stdin=stdin, capture_output=True, check=True, timeout=TIMEOUT_SECONDS)
        piped.append(time.monotonic() - started)
        assert target.keys() == KEYS
        send(target.leaders()[0], "FLUSHALL")
        started = time.monotonic()
        memory = max(memory, measured(world.importer(file, target)))
        imported.append(time.monotonic() - started)
    assert digest(target.leaders()) == expected
    pipe_time, import_time = sorted(piped)[1], sorted(imported)[1]
    print(f"{KEYS} strings, medians of three: redis-cli --pipe {pipe_time:.2f} s, import {import_time:.2f} s")
    print(f"the import is {pipe_time / import_time:.2f} times as fast, with at most {memory / 1e6:.0f} MB")

    send(source.client, "FLUSHALL")
    send(target.leaders()[0], "FLUSHALL")
    for _ in range(300):
        source.client.rpush("huge", noise(1_000_000))
    huge = measured(world.importer(source.save(), target))
    assert target.ask("LLEN", "huge") == 300
    print(f"one list of 300 MB: at most {huge / 1e6:.0f} MB")
    assert max(memory, huge) < MOST_MEMORY_BYTES


SCENARIOS = (files, databases, refusals, export, psync, scan, late_requests, cutover, cluster, secured, speed)

if __name__ == "__main__":
    with ExitStack() as stack:
        {scenario.__name__: scenario for scenario in SCENARIOS}[sys.argv[1]](World(stack))
