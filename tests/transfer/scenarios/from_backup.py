"""Import from a Kvorum backup into a running cluster."""

import signal
from pathlib import Path
from typing import Any

from checks import assert_same, digest, noise
from dataset import LATE, LIBRARY, describe, send
from disturbances import Relay
from make_files import DATA
from object_stores import ObjectStore
from processes import Kvorum, Redis, World, connect, wait
from rdb import snapshot, string_key


def administer(world: World, cluster: Kvorum, *words: Any, env: dict[str, str] | None = None) -> None:
    world.kvorum(*words, "--server", f"127.0.0.1:{cluster.bases[min(cluster.alive)] + 98}", env=env).finish()


def back_up(world: World, cluster: Kvorum) -> Path:
    location = world.path("backups")
    administer(world, cluster, "backup", "--to", location)
    return location


def on_all_shards(cluster: Kvorum, *commands: str) -> None:
    for leader in cluster.leaders():
        send(leader, *commands)


def keys(world: World) -> None:
    """One key comes back, or all of them with their functions. Existing keys stay unless a flag says otherwise."""
    cluster = Kvorum(world, 1, shards=3)
    rdb = DATA / "redis-8.8/dump.rdb"
    world.importer(rdb, cluster, "--at", "latest").finish("holds Kvorum backups", code=1)
    world.importer(rdb, cluster).finish("Imported")
    expected = describe(cluster.leaders())
    location = back_up(world, cluster)
    on_all_shards(cluster, "FLUSHALL", "FUNCTION FLUSH")
    world.importer(back_up(world, cluster), cluster).finish("no matching keys", code=1)
    world.importer(location, cluster, "--dry-run").finish(f"Would restore {len(expected)} keys and 1 library")
    world.importer(location, cluster, "--match", "a", "--flush").finish("--flush cannot be combined", code=1)

    last_file = next(location.glob("*/shard-2.snapshot"))
    intact = last_file.read_bytes()
    last_file.write_bytes(intact[:-1] + b"?")
    world.importer(location, cluster).finish("shard-2.snapshot is corrupt", code=1)
    last_file.write_bytes(intact)
    world.importer(last_file.parent, cluster, "--match", "string:16").finish("Restored 1 key and 0 libraries")
    assert (cluster.keys(), cluster.ask("INCR", "string:16")) == (1, 30001)

    world.importer(location, cluster).finish(f"Restored {len(expected) - 1} keys", "Skipped 1 existing key")
    assert cluster.ask("GET", "string:16") == b"30001"
    assert all(leader.fcall("price", 0) == 42 for leader in cluster.leaders())
    world.importer(location, cluster, "--match", "string:16", "--replace").finish("Restored 1 key")
    assert_same(describe(cluster.leaders()), expected)
    world.importer(location, cluster, "--prefix", "old:").finish("Restored")
    assert (cluster.keys(), cluster.ask("GET", "old:string:16")) == (2 * len(expected), b"30000")
    world.importer(location, cluster, "--flush").finish("Restored")
    assert_same(describe(cluster.leaders()), expected)


def ttls_and_memory(world: World) -> None:
    """Expired keys are counted or revived, and only the keys to be written must fit."""
    cluster = Kvorum(world, 1)
    client = cluster.leaders()[0]
    # The mode keeps an expired key for the backup, however long that takes.
    send(client, "CONFIG SET import-mode yes")
    wait("import-mode", lambda: client.set("expired", "old", pxat=1) and client.exists("expired"))
    send(client, f"SET session a PXAT {LATE}", f"HSETEX hash PXAT {LATE} FIELDS 1 f v")
    filler = cluster.leaders(db=3)[0]
    filler.mset({f"filler:{n}": noise(100_000) for n in range(40)})
    location = back_up(world, cluster)
    send(client, "CONFIG SET import-mode no", "SET expired new")
    world.importer(location, cluster, "--db", 0, "--replace").finish("Restored 2 keys", "Skipped 1 expired key")
    assert (client.get("expired"), client.pexpiretime("session")) == (b"new", LATE)
    world.importer(location, cluster, "--db", 0, "--replace", "--shift-ttls").finish("Skipped 1 expired key")
    assert cluster.ask("HPEXPIRETIME", "hash", "FIELDS", 1, "f")[0] == client.pexpiretime("session") > LATE

    send(filler, "CONFIG SET maxmemory 6mb", "DEL filler:0")
    world.importer(location, cluster, "--db", "3:4").finish("maxmemory", code=1)
    assert cluster.leaders(db=4)[0].dbsize() == 0
    world.importer(location, cluster).finish("Restored 1 key")
    world.importer(location, cluster, "--replace").finish("Restored 42 keys")
    filler.set("excess", noise(3 << 20))
    world.importer(location, cluster, "--flush").finish("Restored 42 keys")
    assert filler.dbsize() == 40

    # This string fits the server once, but not twice.
    send(client, "FLUSHALL", "CONFIG SET maxmemory 0")
    wait("the lifted limit", lambda: client.setrange("bitmap", 28 << 20, "x"))
    location = back_up(world, cluster)
    send(client, "FLUSHALL", "CONFIG SET server-memory 64mb")
    world.importer(location, cluster).finish("Restored 1 key")
    assert client.strlen("bitmap") == (28 << 20) + 1

    # This field needs four times its size.
    send(client, "CONFIG SET server-memory 256mb")
    wait("the raised limit", lambda: client.hset("wide", "field", bytes(7 << 20)))
    location = back_up(world, cluster)
    send(client, "DEL wide", "CONFIG SET server-memory 64mb")
    wait("the lowered limit", lambda: client.info("memory")["server_memory_data_limit"] < 64 << 20)
    world.importer(location, cluster, "--dry-run").finish("server-memory", code=1)
    send(client, "DEL bitmap")
    world.importer(location, cluster, "--match", "wide").finish("Restored 1 key")


def fill(cluster: Kvorum, keys: int, value_bytes: int) -> None:
    for leader in cluster.leaders():
        for first in range(0, keys, 10):
            pipeline = leader.pipeline(transaction=False)
            for n in range(first, first + 10):
                pipeline.set(f"key:{n}", bytes(value_bytes))
            pipeline.execute(raise_on_error=False)


def full_server(world: World) -> None:
    """All keys of a full server or cache come back after a FLUSHALL, and with --flush."""
    cluster = Kvorum(world, 1, shards=2)
    for leader in cluster.leaders():
        leader.execute_command("FUNCTION", "LOAD", LIBRARY)
    for limits, value_bytes in (
        ("maxmemory 2mb maxmemory-policy noeviction", 10_000),
        ("maxmemory 2mb maxmemory-policy allkeys-lfu", 10_000),
        ("maxmemory 0 maxmemory-policy noeviction", 80_000),
    ):
        on_all_shards(cluster, "FLUSHALL", "CONFIG SET server-memory 64mb", f"CONFIG SET {limits}")
        fill(cluster, 800, value_bytes)
        wait("a full server", lambda: cluster.keys() < 800)
        if "lfu" in limits:
            wait(
                "the end of eviction",
                lambda: all(leader.info()["used_memory_dataset"] <= 2 << 20 for leader in cluster.leaders()),
            )
        location = back_up(world, cluster)
        expected = digest(cluster.leaders())
        on_all_shards(cluster, "FLUSHALL")
        for flags in ([], ["--flush"]):
            world.importer(location, cluster, *flags).finish("Restored")
            assert (digest(cluster.leaders()), cluster.import_mode()) == (expected, b"no"), limits


def interference(world: World) -> None:
    """Only --flush replaces an unfinished import, and evictions are an error unless a flag accepts them."""
    source, cluster = Redis(world), Kvorum(world, 1)
    client = cluster.leaders()[0]
    client.mset({f"key:{n}": b"INCR" + noise(10_000) for n in range(20)})
    location = back_up(world, cluster)
    send(source.client, "SET foreign 1")
    other = world.importer(source.url, cluster, "--flush")
    wait("the other import", lambda: other.check_alive() and client.exists("foreign"))
    other.kill()
    world.importer(location, cluster).finish("unfinished import", code=1)
    world.importer(location, cluster, "--flush").finish("Restored 20 keys")
    assert (cluster.keys(), cluster.import_mode()) == (20, b"no")

    relay = Relay(world, cluster.leader_port(0))
    for flags, code in (([], 1), (["--ignore-memory"], 0)):
        send(client, "FLUSHALL", "CONFIG SET maxmemory 8mb maxmemory-policy volatile-ttl")
        client.set("victim", bytes(2 << 20), ex=400)
        relay.replies_to_lose = 1_000_000
        importer = world.kvorum("import", "--from", location, "--to", f"127.0.0.1:{relay.port}", *flags)
        wait("the first attempt", lambda: client.exists("key:0"))
        send(client, "CONFIG SET maxmemory 1mb")
        wait("the eviction", lambda: not client.exists("victim"))
        relay.replies_to_lose = 0
        importer.finish("evicted 1 key", code=code)


def large_values(world: World) -> None:
    """Values above the request limit arrive in pieces. A lost reply repeats neither a piece nor a key."""
    cluster = Kvorum(world, 1)
    client = cluster.leaders()[0]
    elements = [b"INCR" + noise(3000) for _ in range(400)]
    client.set("string", b"".join(elements), pxat=LATE)
    client.rpush("list", *elements)
    client.sadd("set", *elements)
    client.zadd("zset", {element: n / 3 for n, element in enumerate(elements)} | {b"top": "inf", b"tiny": 1e-300})
    client.hset("fields:hash", mapping=dict(enumerate(elements)))
    pipeline = client.pipeline()
    for n, element in enumerate(elements, 1):
        pipeline.xadd("stream", {"field": element}, id=f"{n}-1")
    pipeline.execute()
    send(client, f"HPEXPIREAT fields:hash {LATE} FIELDS 1 7", "XGROUP CREATE stream g 0", "XGROUP CREATE stream new $")
    send(client, "XCFGSET stream IDMP-MAXSIZE 7", f"XADD stream {LATE} a b", "XADD stream IDMP producer message * a b")
    send(client, "XREADGROUP GROUP g ada COUNT 9 STREAMS stream >", "XTRIM stream MINID 3", "XDEL stream 5-1 400-1")
    send(client, "TS.CREATE raw ENCODING UNCOMPRESSED RETENTION 900000 LABELS room hall", "TS.CREATE counts")
    send(client, "TS.CREATERULE raw counts AGGREGATION count 1000", "MSET small:1 INCR small:2 INCR")
    for start in range(0, 70_500, 4700):
        client.execute_command("TS.MADD", *(word for n in range(start, start + 4700) for word in ("raw", n, n / 7)))

    def state() -> dict[str, str]:
        extra = {"stream": cluster.ask("XINFO", "STREAM", "stream")[6:], "series": cluster.ask("TS.INFO", "raw")}
        return describe([client]) | {name: repr(reply) for name, reply in extra.items()}

    expected = state()
    location = back_up(world, cluster)
    send(client, "FLUSHALL", "CONFIG SET proto-max-bulk-len 1mb", "CONFIG SET client-query-buffer-limit 1mb")
    relay = Relay(world, cluster.leader_port(0))
    through_relay = ["import", "--from", location, "--to", f"127.0.0.1:{relay.port}"]
    relay.replies_to_lose = 2
    world.kvorum(*through_relay, "--match", "list").finish("Restored 1 key")
    world.importer(location, cluster).finish("Restored 9 keys", "Skipped 1 existing key")
    assert_same(state(), expected)
    send(client, "TS.ADD raw 71000 0", "DEL small:1 small:2")
    assert cluster.ask("TS.GET", "counts") == [70_000, b"500"]

    relay.replies_to_lose = 1_000_000
    importer = world.kvorum(*through_relay, "--match", "small:*", "--replace")
    wait("the first attempt", lambda: importer.check_alive() and client.exists("small:1"))
    send(client, "SET small:1 newer", "DEL small:2")
    relay.replies_to_lose = 0
    importer.finish("Restored 2 keys")
    assert client.mget("small:1", "small:2") == [b"newer", None]


def locations(world: World) -> None:
    """Backups come from S3 and Azure, and each shard gets its own version of a library."""
    cluster = Kvorum(world, 1, shards=2)
    cluster.ask("SET", "key", "value")
    for price, leader in enumerate(cluster.leaders()):
        leader.execute_command("FUNCTION", "LOAD", LIBRARY.replace("42", str(price)))
    for scheme in ("s3", "az"):
        store = ObjectStore(world, scheme)
        url = f"{store.url}/daily"
        administer(world, cluster, "backup", "--to", url, env=store.env)
        on_all_shards(cluster, "FLUSHALL", "FUNCTION FLUSH")
        world.kvorum("import", "--from", url, "--to", cluster.address, env=store.env).finish("Restored 1 key")
        assert [leader.fcall("price", 0) for leader in cluster.leaders()] == [0, 1]

    standalone = Kvorum(world, 1)
    location = back_up(world, cluster)
    world.importer(location, standalone).finish("several versions of library shop", code=1)
    world.importer(location, standalone, "--match", "*").finish("Restored 1 key and 0 libraries")


def series(world: World) -> None:
    """Compaction rules work after the import, or the import says that they do not."""
    standalone = Kvorum(world, 1)
    cluster = Kvorum(world, 1, shards=2)
    on_all_shards(standalone, "TS.ADD raw 0 0", "TS.CREATE sums", "TS.CREATERULE raw sums AGGREGATION sum 10")
    on_all_shards(standalone, "TS.MADD raw 1 2 raw 2 3")
    location = back_up(world, standalone)
    world.importer(location, cluster).finish('"raw" to "sums"', "different slots", code=1)
    world.importer(location, cluster, "--prefix", "{t}", "--match", "raw").finish("only one of the keys", code=1)
    assert cluster.keys() == 0
    world.importer(location, cluster, "--drop-rules").finish("dropping 1 compaction rule", "Restored 2 keys")
    world.importer(location, cluster, "--prefix", "{t}").finish("Restored 2 keys")
    cluster.ask("TS.ADD", "{t}raw", 10, 0)
    assert cluster.ask("TS.GET", "{t}sums") == [0, b"5"]

    on_all_shards(standalone, "DEL raw")
    world.importer(location, standalone, "--match", "raw").finish("Restored 1 key")
    on_all_shards(standalone, "FLUSHALL", "TS.ADD raw 20 1")
    world.importer(location, standalone).finish("but not 1 compaction rule", code=1)
    world.importer(location, standalone, "--replace").finish("Restored 2 keys")


def resharding(world: World) -> None:
    """An import goes on through a new shard, a removed shard and a killed leader."""
    cluster = Kvorum(world, 3, shards=2)
    for leader in cluster.leaders():
        pipeline = leader.pipeline(transaction=False)
        for n in range(10_000):
            pipeline.set(f"key:{n}", n)
        pipeline.execute(raise_on_error=False)
    expected = digest(cluster.leaders())
    location = back_up(world, cluster)
    on_all_shards(cluster, "FLUSHALL")
    first = cluster.leaders()[0]
    importer = world.importer(location, cluster)
    wait("the first keys", lambda: first.dbsize() > 0 or not importer.check_alive())
    importer.child.send_signal(signal.SIGSTOP)
    assert cluster.import_mode() == b"no"
    administer(world, cluster, "cluster", "add-shard")
    administer(world, cluster, "cluster", "remove-shard", "--shard", 1)
    importer.child.send_signal(signal.SIGCONT)
    cluster.kill_leader()
    importer.finish("Restored 10,000 keys")
    assert digest([connect(cluster.leader_port(shard)) for shard in (0, 2)]) == expected


def few_scripts(world: World) -> None:
    """A script writes the keys of many slots, and those of a slot that migrates meanwhile are still written."""
    cluster = Kvorum(world, 1, shards=2)
    keys = (string_key(b"key:%d" % n, b"v") for n in range(3000))
    world.importer(world.file(snapshot(*keys)), cluster).finish()
    expected = digest(cluster.leaders())
    location = back_up(world, cluster)
    on_all_shards(cluster, "FLUSHALL", "CONFIG RESETSTAT")
    world.importer(location, cluster).finish("Restored 3,000 keys")
    statistics: list[Any] = [leader.info("commandstats") for leader in cluster.leaders()]
    assert sum(it["cmdstat_eval"]["calls"] for it in statistics) < 40, statistics
    assert not any("cmdstat_restore" in it for it in statistics), "a string takes a single SET"

    store = ObjectStore(world, "s3")
    administer(world, cluster, "backup", "--to", store.url, env=store.env)
    on_all_shards(cluster, "FLUSHALL")
    reads = []

    def migrate_before_the_second_pass(request: Any) -> int:
        if request.command == "GET" and request.name.endswith("shard-0.snapshot"):
            reads.append(request.name)
            if len(reads) == 2:
                administer(world, cluster, "cluster", "move-slots", "--slots", "100-400", "--to", 1)
        return 0

    store.fault = migrate_before_the_second_pass
    world.kvorum("import", "--from", store.url, "--to", cluster.address, env=store.env).finish("Restored 3,000 keys")
    assert len(reads) >= 2 and digest(cluster.leaders()) == expected
