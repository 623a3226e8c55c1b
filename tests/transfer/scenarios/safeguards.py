"""Transfers whose comparison would succeed although data is lost."""

import redis
from checks import EQUAL, IN_STEP
from dataset import send
from disturbances import Relay
from processes import Kvorum, Redis, World, connect, wait
from scenarios.cutover import NOTIFYING, cut_over, following, hiding
from scenarios.export import export
from scenarios.from_backup import administer


def fill(client: redis.Redis, prefix: str, count: int, ttl: int | None = None) -> None:
    """Writes values of 100 kB."""
    for index in range(count):
        client.set(f"{prefix}{index}", b"x" * 100_000, ex=ttl)


def grown_source(world: World) -> None:
    """A source outgrows a cache, which would evict the excess after the cutover."""
    source = Redis(world)
    target = Kvorum(world, 1, more_flags=("--maxmemory", "2mb", "--maxmemory-policy", "allkeys-lru"))
    importer = following(world, source.url, target)
    fill(source.client, "key", 40)
    importer.press_enter()
    importer.expect("it would evict keys")
    importer.expect(IN_STEP, times=2)
    target.ask("CONFIG", "SET", "maxmemory", "20mb")
    cut_over(importer)
    assert target.keys() == 40


def late_unsupported_data(world: World) -> None:
    """A database that the target lacks appears after validation."""
    source = Redis(world, "--databases", 64, *hiding("CONFIG", "PSYNC"))
    target = Kvorum(world, 1)
    importer = following(world, source.url, target)
    connect(source.port, db=40).set("late", 1)
    importer.press_enter()
    importer.finish("database 40", '"late"', code=1)


def export_target(world: World) -> None:
    """A partial copy never replaces its original, and only a flag lets an export evict keys outside its selection."""
    cache = Redis(world, "--maxmemory-policy", "volatile-lru")
    cluster = Kvorum(world, 1, more_flags=NOTIFYING)
    following(world, cache.url, cluster).kill()
    fill(cache.client, "other", 60, ttl=3600)
    export(world, cluster, cache.url, "--mirror").finish("may be incomplete", code=1)
    export(world, cluster, world.path("rdb")).finish("unfinished import")
    world.kvorum("import", "--abandon", "--to", cluster.address).finish()

    export(world, cluster, "-").finish("standard output", code=1)
    send(cache.client, "ACL SETUSER mover on >secret ~* +@all -restore")
    export(world, cluster, f"redis://mover:secret@127.0.0.1:{cache.port}", "--flush").finish("RESTORE", code=1)
    assert cache.client.dbsize() == 60

    exporter = export(world, cluster, cache.url, "--follow", "--match", "key*")
    exporter.expect(IN_STEP)
    cache.client.config_set("maxmemory", cache.client.info()["used_memory"] + 500_000)
    fill(cluster.leaders()[0], "key", 15)
    exporter.finish("no key of the source matches", "without evicting", code=1)
    assert cache.client.info()["evicted_keys"] == 0
    export(world, cluster, cache.url, "--match", "key*", "--ignore-memory").finish(EQUAL, "has evicted")

    # These sets are eight times as large in Redis.
    send(cache.client, "CONFIG RESETSTAT", f"CONFIG SET maxmemory {cache.client.info()['used_memory'] + (6 << 20)}")
    exporter = export(world, cluster, cache.url, "--match", "set*", "--follow")
    exporter.expect(IN_STEP)
    members = [f"u{number}" for number in range(100)]
    cluster.ask("EVAL", "for n = 1, 1900 do redis.call('SADD', 'set' .. n, unpack(ARGV)) end", 0, *members)
    exporter.finish("without evicting", code=1)
    assert cache.client.info()["evicted_keys"] == 0


def nearly_full_cache(world: World) -> None:
    """Small values are read in few round trips, and replies with large ones do not make a cache evict keys."""
    cache = Redis(world, *NOTIFYING, "--maxmemory-policy", "allkeys-lru", "--rdbcompression", "no")
    cluster = Kvorum(world, 1)
    fill(cache.client, "large", 200)
    fields = dict.fromkeys(range(100), "") | {100: "x" * 50_000}
    hashes = connect(cache.port, db=3)
    for number in range(300):
        hashes.hset(f"hash{number}", mapping=fields)
    send(connect(cache.port, db=1), "DEBUG POPULATE 10000")
    cache.client.config_set("maxmemory", cache.client.info()["used_memory"] + (4 << 20))
    world.importer(cache.url, cluster, "--method", "scan", "--once").finish("Compared 10,500 keys")
    assert cache.client.info()["evicted_keys"] == 0
    assert cache.client.info("commandstats")["cmdstat_scan"]["calls"] < 40

    send(cache.client, "ACL SETUSER default -memory")
    world.importer(cache.url, cluster, "--method", "scan", "--db", "1:2", "--dry-run").finish("10,000 keys")
    world.importer(cache.url, cluster, "--method", "scan", "--flush", "--dry-run").finish("the source has evicted")


def resharded_target(world: World) -> None:
    """A shard that is added during validation would escape --flush and the comparison."""
    source = Redis(world)
    target = Kvorum(world, 1, shards=1)
    target.ask("SET", "a", "outdated")
    target.ask("SET", "b", "outdated")
    relay = Relay(world, source.port)
    relay.before_word = (b"PSYNC", lambda: administer(world, target, "cluster", "add-shard"))
    importer = world.importer(f"redis://127.0.0.1:{relay.port}", target, "--flush", "--once")
    importer.finish("slot migration detected on the target", code=1)
    target.shards = 2
    assert target.keys() == 2

    # Each shard's position in the source holds only for its slots. The marker with tag 2 is in slot 5649.
    following(world, source.url, target, "--flush").kill()
    send(target.leaders()[0], "CONFIG SET import-mode no")
    assert target.ask("EXISTS", "kvorum-import:{2}") == 1
    other = next(shard for shard, leader in enumerate(target.leaders()) if not leader.keys("*{2}"))
    administer(world, target, "cluster", "move-slots", "--slots", "5000-6000", "--to", str(other))
    world.importer(source.url, target, "--once").finish("slots have migrated", code=1)
    world.kvorum("import", "--abandon", "--to", target.address).finish("Abandoned")
    assert target.keys() == 0


def recovered_source(world: World) -> None:
    """After a shard is recovered without its keys, the target has their only copy."""
    cluster = Kvorum(world, 5, more_flags=NOTIFYING)
    target = Redis(world)
    cluster.ask("SET", "key", 1)
    exporter = export(world, cluster, target.url, "--follow")
    exporter.expect(IN_STEP)
    cluster.kill(1)
    cluster.kill(2)
    recover = ["cluster", "recover-shard", "--server", f"127.0.0.1:{cluster.bases[0] + 98}", "--shard", 0, "--empty"]
    recover += ["--confirm-stopped", "2,3", "--accept-data-loss"]
    wait("the recovery", lambda: world.kvorum(*recover).child.wait() == 0)
    exporter.finish("only copy", code=1)
    export(world, cluster, target.url).finish("only copy", code=1)
    assert target.client.get("key") == b"1"
