"""Export from Kvorum."""

import os
from typing import Any

import dataset
import redis
from checks import EQUAL, IN_STEP, assert_same, digest, noise
from dataset import LATE, LIBRARY, describe, send
from disturbances import Writer
from make_files import DATA
from processes import Kvorum, Process, Redis, World, connect, wait

# The commands that Azure Cache for Redis forbids, as far as an export could need them.
MANAGED = [word for name in ("CONFIG", "REPLICAOF", "SLAVEOF", "PSYNC", "SYNC") for word in ("--rename-command", name, "")]


def export(world: World, source: Kvorum, target: Any, *flags: Any) -> Process:
    return world.kvorum("export", "--from", source.address, "--to", target, *flags)


def fill(world: World, cluster: Kvorum) -> None:
    """Imports every encoding, a library, and a list that is converted through a temporary file."""
    origin = Redis(world, *dataset.SETTINGS)
    dataset.fill(origin.client, has_field_deadlines=False)
    origin.client.rpush("list:large", *(noise(5000) for _ in range(300)))
    world.importer(origin.save(), cluster).finish()


def assert_loaded(client: redis.Redis, cluster: Kvorum) -> None:
    assert digest([client]) == digest(cluster.leaders())
    assert client.execute_command("XPENDING", "stream", "workers") == cluster.ask("XPENDING", "stream", "workers")
    now, left_ms = client.pipeline().time().pttl("string:deadline").execute()
    assert abs(int(now[0]) * 1000 + left_ms - LATE) < 60_000


def to_file(world: World) -> None:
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


def versions(world: World) -> None:
    """Redis 6 loads version 9, which drops functions and field TTLs only with a flag."""
    cluster, other = Kvorum(world, 1, shards=2), Kvorum(world, 1)
    fill(world, cluster)
    cluster.ask("HSET", "fields:some", "a", 1, "b", 2, "c", 3)
    cluster.ask("HPEXPIREAT", "fields:some", LATE, "FIELDS", 1, "a")
    cluster.ask("HPEXPIREAT", "fields:some", LATE + 70_000, "FIELDS", 1, "c")
    export(world, cluster, "valkey.rdb", "--rdb-version", 80).finish("Valkey 9 format")
    world.importer("valkey.rdb", other).finish()
    assert_same(describe(other.leaders()), describe(cluster.leaders()))

    (folder := world.path("export")).mkdir()
    to_redis_6 = (folder / "dump.rdb", "--rdb-version", 9)
    export(world, cluster, *to_redis_6).finish("field TTLs", "fields:some", "function libraries", "shop", code=1)
    export(world, cluster, *to_redis_6, "--skip-unsupported", "--dry-run").finish()
    assert not list(folder.iterdir())
    export(world, cluster, *to_redis_6, "--skip-unsupported").finish("0 libraries")
    cluster.ask("HPERSIST", "fields:some", "FIELDS", 2, "a", "c")
    assert_loaded(Redis(world, program=os.environ["REDIS6"], folder=folder).client, cluster)

    export(world, cluster, "lists-12:00:00", "--match", "list:*").finish("4 keys", "Redis 6 format")
    export(world, cluster, "trimmed.rdb", "--match", "stream").finish("Redis 7.0 format")
    cluster.leaders()[1].execute_command("FUNCTION", "LOAD", "REPLACE", LIBRARY.replace("42", "43"))
    for target in ("conflict.rdb", Redis(world).url):
        export(world, cluster, target).finish("differ between shards", code=1)


def rollback(world: World) -> None:
    """A Redis 6 without CONFIG gets every write, through a restart of the export and a failover of Kvorum."""
    cluster, target = Kvorum(world, 3), Redis(world, *MANAGED, program=os.environ["REDIS6"])
    fill(world, cluster)
    send(target.client, "SET stale 1", "ACL SETUSER default >sesame+/=")
    address = f"127.0.0.1:{target.port},password=sesame+/=,ssl=False,abortConnect=False"
    command = (address, "--follow", "--mirror", "--skip-unsupported")
    export(world, cluster, target.url).finish("KVORUM_TARGET_PASSWORD", code=1)
    export(world, cluster, *command).finish("CONFIG SET notify-keyspace-events EA", code=1)
    send(cluster.leaders()[0], "CONFIG SET notify-keyspace-events EA")

    writer = Writer(world, cluster.leader_port(0))
    exporter = export(world, cluster, *command)
    exporter.expect(IN_STEP)
    exporter.kill()
    exporter = export(world, cluster, *command)
    exporter.expect(IN_STEP)
    increments = writer.stop()
    cluster.kill_leader()
    writer = Writer(world, cluster.leader_port(0))
    cluster.ask("DEL", "bitmap")
    wait("the deletion", lambda: exporter.check_alive() and not target.client.exists("bitmap"))
    exporter.press_enter()
    exporter.expect("Cutover postponed")
    increments += writer.stop()
    exporter.expect(IN_STEP, 2)
    exporter.press_enter()
    assert "sesame" not in exporter.finish(EQUAL)
    assert sum(map(int, target.client.mget(target.client.keys("counter:*")))) == increments
    assert_loaded(target.client, cluster)


def rejections(world: World) -> None:
    """Nothing is written to a target that has data or cannot hold Kvorum's, unless a flag allows it."""
    cluster = Kvorum(world, 1)
    target = Redis(world, *MANAGED, "--databases", 3, "--maxmemory", "4mb", program=os.environ["REDIS6"])
    source = cluster.leaders()[0]
    send(source, "SET plain 1")
    send(target.client, "SET old 1")
    export(world, cluster, target.url).finish("1 key", "--mirror", code=1)
    export(world, cluster, target.url, "--replace").finish("only to files", code=1)
    export(world, cluster, "dump.rdb", "--follow").finish("only to a redis://", code=1)
    export(world, cluster, target.url, "--flush", "--match", "p*").finish("outside the selection", code=1)
    export(world, cluster, f"redis://{cluster.address}", "--flush").finish("is a Kvorum server", code=1)
    export(world, cluster, Redis(world, "--replicaof", "127.0.0.1", target.port).url, "--flush").finish("replica", code=1)

    source.set("large", bytes(4 << 20))
    export(world, cluster, target.url, "--flush").finish("maxmemory", code=1)
    export(world, cluster, target.url, "--flush", "--ignore-memory", "--dry-run").finish("Dry run succeeded")
    send(source, "DEL large", "TS.ADD series 1 1", "HSET fields a 1", f"HPEXPIREAT fields {LATE} FIELDS 1 a")
    send(source, "COPY plain last DB 2", "COPY plain beyond DB 3")
    source.execute_command("FUNCTION", "LOAD", LIBRARY)
    reasons = ("time series", "field TTLs", "function libraries", "database 3")
    export(world, cluster, target.url, "--flush").finish(*reasons, code=1)
    assert target.client.keys() == [b"old"]
    export(world, cluster, target.url, "--flush", "--skip-unsupported").finish(*reasons, EQUAL)
    assert sorted(target.client.keys()) == [b"fields", b"plain"] and connect(target.port, db=2).keys() == [b"last"]

    send(source, "CONFIG SET notify-keyspace-events EA")
    exporter = export(world, cluster, target.url, "--follow", "--match", "later")
    exporter.expect(IN_STEP)
    send(source, "RENAME fields later")
    exporter.finish("cannot export hash field TTLs", "unfinished", code=1)


def cluster_selection(world: World) -> None:
    """A Redis Cluster with other slot ranges gets the selected keys and the functions, and keeps its own keys."""
    buses = [world.port(), world.port()]
    masters = [Redis(world, "--cluster-enabled", "yes", "--cluster-port", bus) for bus in buses]
    clients = [master.client for master in masters]
    send(clients[0], "CLUSTER ADDSLOTSRANGE 0 8000", f"CLUSTER MEET 127.0.0.1 {masters[1].port} {buses[1]}")
    send(clients[1], "CLUSTER ADDSLOTSRANGE 8001 16383")
    cluster = Kvorum(world, 1, shards=3)
    fill(world, cluster)
    wait("the cluster", lambda: all(b"state:ok" in client.execute_command("CLUSTER", "INFO") for client in clients))
    cluster.ask("SET", "a", "unselected")
    send(clients[1], "SET a own")
    selected = {key: value for key, value in describe(cluster.leaders()).items() if key.startswith("b's")}
    expected = describe(clients) | selected
    send(clients[1], "SET stale{a} 1")

    command = (masters[0].url, "--match", "s*", "--functions")
    export(world, cluster, *command).finish("1 key", code=1)
    export(world, cluster, *command, "--mirror").finish(EQUAL)
    assert_same(describe(clients), expected)
    assert [client.fcall("price", 0) for client in clients] == [42, 42]
