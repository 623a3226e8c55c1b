"""The check before the first write finds what would fail halfway, and the reported counts are true."""

from pathlib import Path

import redis
from checks import digest, noise
from dataset import LIBRARY, send
from disturbances import Relay
from processes import Kvorum, Redis, World, wait
from rdb import aof, snapshot, string, string_key

from scenarios.export import export
from scenarios.from_backup import back_up


def assert_rejected(world: World, file: Path, target: Kvorum, *texts: str) -> None:
    before = digest(target.leaders())
    for flags in (["--flush", "--dry-run"], ["--flush"]):
        world.importer(file, target, *flags).finish(*texts, code=1)
    assert digest(target.leaders()) == before


def strings(world: World, count: int, prefix: bytes = b"") -> Path:
    return world.file(snapshot(*(string_key(b"%s%d" % (prefix, n), b"x" * 1000) for n in range(count))))


def values(world: World) -> None:
    """Values and commands that the target would reject are named, and can be skipped."""
    target = Kvorum(world, 1)
    leader = target.leaders()[0]
    send(leader, "XADD stream 7-1 a b", "XADD stream 7-2 a c", "CONFIG SET client-query-buffer-limit 2mb")
    dump = leader.dump("stream")
    wrong_length = dump[1:-10].replace(b"\x02\x07\x02\x07\x01", b"\x04\x07\x02\x07\x01")
    assert wrong_length != dump[1:-10]
    file = world.file(
        snapshot(
            b"\xf5" + string(b"#!lua name=broken\n("),
            dump[:1] + string(b"stream") + wrong_length,
            b"\x02" + string(b"twice") + b"\x02\x01a\x01a",
            string_key(b"huge", noise(3 << 20)),
            b"\xfc" + (1000).to_bytes(8, "little") + string_key(b"expired", b"1"),
        )
    )
    assert_rejected(world, file, target, "corrupt", '"twice"', "request limit", '"huge"', "name=broken")
    importer = world.importer(file, target, "--flush", "--skip-unsupported")
    importer.finish("Imported 1 key ", "Skipped 1 expired key", "Skipped 2 unsupported keys")
    assert (target.keys(), leader.dump("stream")) == (1, dump)
    assert_rejected(world, world.file(aof("INCR a", "RPUSH a b")), target, "RPUSH", "WRONGTYPE", '(key "a")')

    for content in (aof("SETRANGE a 3000000 x"), snapshot(string_key(b"a", noise(1 << 20)))):
        importer = world.importer(world.file(content), target, "--flush", "--dry-run", "--validation-memory", 1)
        importer.finish("Not validated", "--validation-memory")

    source = Redis(world, "--notify-keyspace-events", "EA")
    source.client.set("huge", noise(3 << 20))
    for method in ("psync", "scan"):
        importer = world.importer(source.url, target, "--flush", "--skip-unsupported", "--method", method)
        importer.finish("request limit", '(key "huge")', code=1)
    assert leader.keys() == [b"stream"]

    # Another client deletes a key before the import ends.
    relay = Relay(world, target.leader_port(0))
    relay.before_word = (b"IMPORTGAP", lambda: leader.delete("3"))
    importer = world.kvorum("import", "--from", strings(world, 5), "--to", f"127.0.0.1:{relay.port}", "--flush")
    assert "Imported" not in importer.finish("lacks 1 key", '"3"', code=1)


def permissions(world: World) -> None:
    """A command or key that an ACL denies is found before --flush deletes anything."""
    source = Redis(world, "--notify-keyspace-events", "EA")
    target = Kvorum(world, 1)
    leader = target.leaders()[0]
    for client in (source.client, leader):
        send(client, "SET app:text 1", "RPUSH list a", "SETRANGE app:large 600000 x")
        client.execute_command("FUNCTION", "LOAD", LIBRARY)
    file = source.save()
    backup = back_up(world, target)
    commands = world.file(aof("SETRANGE a 3000000 x", "SET b 1", "INCR b"))
    as_mover = ("--user", "mover", "--pass", "secret", "--validation-memory", 1)
    some_keys = "resetkeys ~kvorum-import:* ~app:*"
    for origin, rules, text in (
        (file, "-flushall", "denies FLUSHALL"),
        (file, "-hset", "denies HSET"),
        (file, "-mset", 'denies MSET (key "app:'),
        (file, "-function|load", "denies FUNCTION LOAD"),
        (commands, "-incr", 'denies INCR (key "b")'),
        (backup, "-restore", "denies RESTORE"),
        (backup, "-rename", "denies RENAME"),
        (source.url, some_keys, 'denies RESTORE (key "list")'),
    ):
        send(leader, f"ACL SETUSER mover reset on >secret ~* +@all {rules}")
        for flags in (["--dry-run"], []):
            world.importer(origin, target, "--flush", *as_mover, *flags).finish(text, code=1)
        assert target.keys() == 3
    world.importer(file, target, "--prefix", "app:copy:", *as_mover).finish("Imported 3 keys")

    send(source.client, f"ACL SETUSER mover on >secret +@all {some_keys}")
    url = f"redis://mover:secret@127.0.0.1:{source.port}"
    export(world, target, url, "--flush").finish('denies RESTORE (key "list")', code=1)
    assert source.client.dbsize() == 3
    send(source.client, "ACL SETUSER mover allkeys -get")
    world.importer(url, target, "--flush", "--dry-run").finish("GET", "NOPERM", code=1)

    send(leader, "ACL SETUSER mover allkeys -xinfo")
    world.importer(source.url, target, "--flush", *as_mover, "--dry-run", "--method", "scan").finish("XINFO", code=1)
    send(leader, "ACL SETUSER mover -xrange")
    world.importer(source.url, target, "--flush", *as_mover, "--dry-run").finish("XRANGE", code=1)
    world.importer(source.url, target, "--flush", *as_mover, "--once").finish("may fail", "XRANGE", "cutover is done")


def disk(world: World) -> None:
    """Too little disk space is reported before the first write."""
    target = Kvorum(world, 1)
    file = strings(world, 100)
    world.importer(file, target).finish()
    relay = Relay(world, target.leader_port(0))
    wait("the free space", lambda: target.leaders()[0].info()["disk_free_bytes"])
    unused_field = b"module_fork_last_cow_size:0"
    for origin in (file, back_up(world, target)):
        command = ("import", "--from", origin, "--to", f"127.0.0.1:{relay.port}", "--prefix", "copy:", "--dry-run")
        for field, text in ((b"disk_full:1", "is full"), (b"disk_free_bytes:150000", "of disk space")):
            relay.replacement = (unused_field, field.ljust(len(unused_field), b"\n"))
            world.kvorum(*command).finish(text, code=1)
        world.kvorum(*command, "--ignore-memory").finish("Dry run succeeded")
    world.kvorum(*command[:-1]).finish("a disk may fill up")
    assert target.keys() == 200


def memory(world: World) -> None:
    """Data beyond a shard's maxmemory is rejected, also with eviction. Overwritten keys count once."""
    target = Kvorum(world, 1, shards=2)
    send(target.leaders()[0], "CONFIG SET maxmemory 1mb")
    spread = strings(world, 1200)
    on_one_shard = strings(world, 1200, b"{tag}")
    world.importer(spread, target).finish("Imported 1,200 keys")
    world.importer(spread, target, "--replace").finish("Imported 1,200 keys")
    world.importer(spread, target, "--prefix", "copy:").finish("maxmemory", code=1)
    assert target.keys() == 1200
    assert_rejected(world, on_one_shard, target, "maxmemory", "OOM")
    assert_rejected(world, world.file(aof("SETRANGE a 2000000 x", "SET a 1")), target, "maxmemory")
    world.importer(on_one_shard, target, "--flush", "--ignore-memory").finish("OOM", '(key "{tag}', code=1)

    send(target.leaders()[0], "CONFIG SET maxmemory-policy allkeys-lru maxmemory 0")
    world.importer(spread, target, "--flush").finish("Imported")
    send(target.leaders()[0], "CONFIG SET maxmemory 1mb")
    assert_rejected(world, on_one_shard, target, "evict")
    assert "Imported" not in world.importer(on_one_shard, target, "--flush", "--ignore-memory").finish("only some")


def fill(leader: redis.Redis, tag: str) -> None:
    """Writes until the shard is out of memory."""
    first = leader.dbsize()
    while True:
        pipeline = leader.pipeline(transaction=False)
        for n in range(first, first + 100):
            pipeline.set(f"{tag}{n}", "x" * 3000)
        first += 100
        if any(isinstance(reply, redis.exceptions.OutOfMemoryError) for reply in pipeline.execute(False)):
            return


def trim_overshoot(leaders: list[redis.Redis]) -> None:
    """Deletes keys until the data is just within the server's limit, which the shards exceed by a varying amount."""
    limit = leaders[0].info("memory")["server_memory_data_limit"]
    while sum(leader.info("memory")["used_memory_dataset"] for leader in leaders) > limit:
        leaders[0].delete(leaders[0].randomkey())


def full_server(world: World) -> None:
    """The export of a full server fits the same configuration, and more data does not."""
    target = Kvorum(world, 1, shards=2, more_flags=("--server-memory", "96mb"))
    for maxmemory in ("2mb", "0"):
        leaders = target.leaders()
        send(leaders[0], f"CONFIG SET maxmemory {maxmemory}")
        fill(leaders[0], "{b}")
        fill(leaders[1], "{a}")
        trim_overshoot(leaders)
        keys = target.keys()
        file = world.path("export")
        world.kvorum("export", "--from", target.address, "--to", file).finish()
        # Concurrent writers overshoot a limit by a few percent.
        excess = keys // 12
        importer = world.importer(file, target, "--flush", "--from", strings(world, excess, f"{maxmemory}:".encode()))
        keys += excess
        importer.finish(f"Imported {keys:,} keys")
        wait("the end of import-mode", lambda: target.import_mode() == b"no")
    world.importer(file, target, "--flush", "--from", strings(world, keys // 3)).finish("server-memory", code=1)
    assert target.keys() == keys
