"""Import from RDB and AOF files."""

import json
import shutil

import dataset
import make_files
import rdb
from checks import assert_same, digest, noise
from dataset import describe, send
from disturbances import Relay
from make_files import DATA
from processes import Kvorum, Redis, World, connect, wait


def versions(world: World) -> None:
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


def across_slots(world: World) -> None:
    """An AOF whose commands use several slots gives the data of its server, also when the import is resumed."""
    source, target = Redis(world, "--appendonly", "yes", "--appendfsync", "always"), Kvorum(world, 1, shards=3)
    send(source.client, "RPUSH queue a b c", "SADD tags x y", "ZADD board 1 p", "SET {queue}other 1", "SET alone 1")
    source.rewrite_aof()
    send(source.client, "LMOVE queue active LEFT RIGHT", "RPOPLPUSH queue active", "INCR {queue}other", "INCR alone")
    send(source.client, "SET new 1 EX 1000", "RENAME new report", "SMOVE tags seen x", "SUNIONSTORE all tags seen")
    send(source.client, "ZUNIONSTORE top 2 board all", "MSET report2 1 queue2 2 tags3 3", "COPY top top2", "DEL seen queue2")
    for number in range(300):
        source.client.set(f"draft:{number}", noise(2000))
        source.client.rename(f"draft:{number}", f"page:{number}")
    folder = source.dir / "appendonlydir"
    world.importer(folder, target).finish("Imported")
    assert digest(target.leaders()) == digest([source.client])
    assert target.ask("PEXPIRETIME", "report") == source.client.execute_command("PEXPIRETIME", "report")

    target = Kvorum(world, 1, shards=1)
    relay = Relay(world, target.leader_port(0))
    send(source.client, "SORT all BY weight:* STORE sorted")
    importer = world.kvorum("import", "--from", folder, "--to", f"127.0.0.1:{relay.port}")
    relay.replacement = (str(relay.to).encode(), str(relay.port).encode())
    relay.hold(b"page:99")
    importer.kill()
    assert 0 < target.keys() < source.client.dbsize()
    world.importer(folder, target).finish("Resuming", "Imported")
    assert digest(target.leaders()) == digest([source.client])

    # Flushes and compaction rules in such slots count, too.
    file = world.path("rules.aof")
    series = ("TS.CREATE {a}raw", "TS.CREATE {a}sum", "TS.CREATERULE {a}raw {a}sum AGGREGATION sum 10", "TS.ADD {a}raw 1 5")
    file.write_bytes(rdb.aof("SET {b}flushed 1", "FLUSHALL", *series, "SET a 1", "RENAME a b"))
    world.importer(file, target, "--flush").finish("Imported")
    target.ask("TS.ADD", "{a}raw", 11, 1)
    assert target.keys() == 3 and target.ask("TS.GET", "{a}sum") == [0, b"5"]


def refusals(world: World) -> None:
    """A dry run, a damaged file, unsupported data and a target with keys: nothing is written."""
    target, good = Kvorum(world, 1, shards=2), DATA / "redis-8.8/dump.rdb"
    world.importer(good, target, "--dry-run").finish("The source has", "Nothing was written")
    unsupported = DATA / "redis-8.8/unsupported.rdb"
    names = ("module type vectorset: 1", "type array: 2", "XNACK")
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
    damaged.write_bytes(rdb.aof("TS.CREATE a", "TS.CREATE b", "TS.CREATERULE a b AGGREGATION sum 10"))
    world.importer(damaged, target).finish("TS.CREATERULE with cross-slot keys", code=1)
    damaged.write_bytes(rdb.aof("SETRANGE a 2000000 x", "RENAME a b"))
    world.importer(damaged, target, "--validation-memory", "1").finish("do not fit into --validation-memory", code=1)
    assert target.keys() == 0

    world.importer(unsupported, target, "--skip-unsupported").finish("Imported 3 keys")
    assert target.ask("XLEN", "idempotent") == 1
    world.importer(good, target).finish("the target has 3 keys", code=1)
    world.importer(f"redis://{target.address}", target, "--flush").finish("is the target", code=1)
    world.importer(good, target, "--flush", "--dry-run").finish("Nothing was written")
    assert target.keys() == 2
    world.importer(good, target, "--replace").finish("Imported")
    assert target.ask("GET", "plain") == b"1" and target.ask("GET", "counter") == b"42"

    # A command that fails in the target ends the import for good.
    damaged.write_bytes(b"*2\r\n$4\r\nINCR\r\n$1\r\na\r\n*3\r\n$5\r\nRPUSH\r\n$4\r\n{a}l\r\n$1\r\nb\r\n")
    target = Kvorum(world, 1)
    relay = Relay(world, target.leader_port(0))
    relay.before_word = (b"IMPORTGAP", lambda: send(target.leaders()[0], "ACL SETUSER default -rpush"))
    importer = world.kvorum("import", "--from", damaged, "--to", f"127.0.0.1:{relay.port}", "--flush")
    importer.finish("RPUSH {a}l: ", "unfinished", code=1)
    world.importer(damaged, target).finish("cannot continue", code=1)
    world.importer(good, target).finish("unfinished import from another source", code=1)
    assert target.ask("GET", "a") == b"1"
