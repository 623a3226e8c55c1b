"""Import and export of databases 1 to 15 in cluster mode."""

import subprocess
from typing import Any

from checks import EQUAL, IN_STEP, assert_same, noise
from dataset import LATE, send
from disturbances import Writer
from processes import Kvorum, Redis, World, connect, wait

from scenarios.from_backup import administer, back_up


def sharded(world: World, servers: int = 1) -> tuple[Kvorum, int]:
    """Three shards, and the port of a proxy."""
    port = world.port()
    return Kvorum(world, servers, shards=3, more_flags=("--proxy-port", port)), port


def contents(port: int) -> dict[str, str]:
    """The value and the expiration time of each key of each database."""
    reads: dict[bytes, tuple[Any, ...]] = {b"string": ("GET",), b"list": ("LRANGE", 0, -1), b"hash": ("HGETALL",)}
    reads |= {b"set": ("SMEMBERS",), b"zset": ("ZRANGE", 0, -1, "WITHSCORES")}
    found = {}
    for db in range(16):
        client = connect(port, db=db)
        keys: Any = client.keys()
        types, values = client.pipeline(transaction=False), client.pipeline(transaction=False)
        for key in keys:
            types.type(key)
        for key, kind in zip(keys, types.execute(), strict=True):
            values.execute_command(reads[kind][0], key, *reads[kind][1:]).pexpiretime(key)
        replies = values.execute()
        for key, value, expires in zip(keys, replies[::2], replies[1::2], strict=True):
            value = sorted(value) if key.startswith((b"set", b"hash")) else value
            found[f"{db} {key!r}"] = f"{hash(repr(value))} {expires}"
    return found


def fill(source: Redis) -> None:
    """Databases 1, 2 and 3 are on three different shards. The keys a, b and c are too."""
    for db in (0, 1, 2, 3, 15):
        send(connect(source.port, db=db), f"MSET a {db} b 2 c 3", "RPUSH list x y", f"SET session 1 PXAT {LATE}")


def files(world: World) -> None:
    """The databases of an AOF, an RDB file, a backup and another cluster arrive whole, and every export has them."""
    source = Redis(world, "--appendonly", "yes", "--appendfsync", "always")
    target, port = sharded(world)
    proxy = f"127.0.0.1:{port}"
    send(connect(source.port, db=7), "SET flushed 1", "FLUSHALL")
    fill(source)
    send(connect(source.port, db=2), "RENAME a renamed", "LMOVE list b2 LEFT LEFT", "COPY b copy DB 2")
    send(connect(source.port, db=3), "FLUSHDB", "MULTI", "INCR n", "SELECT 0", "INCR n", "SELECT 4", "INCR n", "EXEC")
    connect(source.port, db=5).rpush("list", *(noise(1000) for _ in range(700)))
    expected = contents(source.port)
    for file, address in ((source.dir / "appendonlydir", proxy), (source.save(), target.address)):
        send(connect(port, db=9), "SET outdated 1")
        world.kvorum("import", "--from", file, "--to", address).finish("the target has", code=1)
        world.kvorum("import", "--from", file, "--to", address, "--flush").finish("Imported")
        assert_same(contents(port), expected)
    send(source.client, "MOVE a 8")
    world.importer(source.dir / "appendonlydir", target, "--flush").finish("MOVE between databases", code=1)

    (folder := world.path("export")).mkdir()
    world.kvorum("export", "--from", proxy, "--to", folder / "dump.rdb").finish("database 0, 1, 2, 3, 4, 5, 15")
    assert_same(contents(Redis(world, folder=folder).port), expected)
    world.kvorum("export", "--from", proxy, "--to", source.url, "--mirror").finish(EQUAL)
    assert_same(contents(source.port), expected)
    small = Redis(world, "--databases", 4)
    world.kvorum("export", "--from", proxy, "--to", small.url).finish("database 15", "nothing was written", code=1)
    (snapshots := world.path("snapshots")).mkdir()
    for shard in range(3):
        command = ["redis-cli", "-p", str(target.leader_port(shard)), "--rdb", snapshots / f"{shard}.rdb"]
        subprocess.run(command, check=True, capture_output=True)
    location = back_up(world, target)

    other, other_port = sharded(world)
    for origin, *flags in ([snapshots], [location], [f"redis://{proxy}", "--once"]):
        send(connect(other_port, db=9), "SET outdated 1")
        world.importer(origin, other, "--flush", *flags).finish()
        assert_same(contents(other_port), expected)
    world.importer(location, other, "--db", "0:6,1:0", "--replace").finish("Restored")
    assert (connect(other_port, db=6).get("a"), connect(other_port).get("a")) == (b"0", b"1")

    send(other.leaders()[0], "ACL SETUSER narrow on >secret ~* &* +@all -select")
    words = ("import", "--from", snapshots, "--to", other.address, "--flush", "--user", "narrow")
    world.kvorum(*words, env={"KVORUM_REQUIREPASS": "secret"}).finish("permission to run SELECT", code=1)


def live(world: World) -> None:
    """Writes to several databases are replayed once through kills. Commands between databases are copied instead."""
    source = Redis(world)
    target, port = sharded(world, servers=3)
    send(connect(source.port, db=7), "SET flushed 1")
    importer = world.importer(source.url, target)
    importer.expect(IN_STEP)
    send(source.client, "FLUSHALL")
    fill(source)
    writers = [Writer(world, source.port, db=db) for db in (0, 1, 3)]
    writers[1].write_more()
    target.kill_leader()
    writers[1].write_more()
    importer.kill()
    for writer in writers:
        writer.stop()
    importer = world.importer(source.url, target)
    importer.expect(IN_STEP)
    send(connect(source.port, db=2), "RENAME a renamed", "MULTI", "INCR n", "SELECT 15", "FLUSHDB", "INCR n", "EXEC")
    importer.press_enter()
    assert "copying changed keys" not in importer.finish("Resuming", EQUAL)
    assert_same(contents(port), contents(source.port))

    for command in ("MOVE list 9", "COPY b copy DB 0", "SWAPDB 2 0"):
        importer = world.importer(source.url, target, "--flush")
        importer.expect(IN_STEP)
        send(connect(source.port, db=2), command, "INCR n")
        importer.expect(f"{command.split()[0]} between databases")
        importer.press_enter()
        importer.finish(EQUAL)
        assert_same(contents(port), contents(source.port))

    # A flush of a database that also has other keys deletes only the selected ones.
    send(connect(port, db=11), "SET own 1")
    importer = world.importer(source.url, target, "--db", "15:11", "--prefix", "p:")
    importer.expect(IN_STEP)
    send(connect(source.port, db=15), "FLUSHDB", "SET a 1", "MULTI", "SET b 1", "FLUSHDB", "SET c 1", "EXEC")
    importer.press_enter()
    importer.finish(EQUAL)
    assert sorted(connect(port, db=11).keys()) == [b"own", b"p:c"]

    importer = world.importer(source.url, target, "--flush")
    importer.expect(IN_STEP)
    importer.kill()
    world.kvorum("import", "--abandon", "--to", target.address).finish("Abandoned")
    assert_same(contents(port), contents(source.port))


def follow(world: World) -> None:
    """An export follows the writes to pinned databases, and stops when one of them migrates."""
    source, port = sharded(world)
    target = Redis(world)
    send(connect(port, db=1), "CONFIG SET notify-keyspace-events EA", "MSET a 1 b 2")
    command = ("export", "--from", source.address, "--to", target.url, "--follow", "--mirror")
    exporter = world.kvorum(*command)
    exporter.expect(IN_STEP)
    send(connect(port, db=1), "RENAME a c")
    send(connect(port, db=3), "SET late 1")
    wait("the notifications", lambda: connect(target.port, db=1).get("c") and connect(target.port, db=3).get("late"))
    exporter.press_enter()
    exporter.finish(EQUAL)
    assert_same(contents(target.port), contents(port))

    exporter = world.kvorum(*command)
    exporter.expect(IN_STEP)
    administer(world, source, "cluster", "move-slots", "--slots", "9284", "--to", 0)
    exporter.finish("slot migration", code=1)
