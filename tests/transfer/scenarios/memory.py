"""Imports into a target that lacks memory for a while."""

from checks import digest
from dataset import send
from processes import Kvorum, Redis, World

from scenarios.from_backup import back_up


def late_room(world: World) -> None:
    """Each kind of import continues at the rejected command, and repeats none."""
    cluster = Kvorum(world, 1)
    target = cluster.leaders()[0]
    source = Redis(world, "--appendonly", "yes", "--appendfsync", "always")
    for client in (source.client, target):
        for n in range(600):
            send(client, "INCR counter", f"SETRANGE {{tag}}{n} 100000 x")
    expected = digest([target])
    for location in (back_up(world, cluster), source.save(), source.dir / "appendonlydir"):
        send(target, "FLUSHALL", "CONFIG SET server-memory 64mb")
        importer = world.importer(location, cluster, "--ignore-memory")
        importer.expect("; retrying")
        send(target, "CONFIG SET server-memory 256mb")
        importer.finish("server-memory", "601 keys" if location.name != "appendonlydir" else "1,200 commands")
        assert digest([target]) == expected, location


def late_room_for_small_keys(world: World) -> None:
    """Small values fill a shard between two scripts, of one batch or of two."""
    cluster = Kvorum(world, 1)
    target = cluster.leaders()[0]
    for size in (400, 3000):
        count = 50_000_000 // size
        send(target, "FLUSHALL")
        target.eval("for n = 1, ARGV[1] do redis.call('SETRANGE', n, ARGV[2], 'x') end", 0, count, size)
        location = back_up(world, cluster)
        send(target, "FLUSHALL", "CONFIG SET server-memory 64mb")
        importer = world.importer(location, cluster, "--ignore-memory")
        importer.expect("; retrying")
        send(target, "CONFIG SET server-memory 1gb")
        importer.finish(f"Restored {count:,} keys")
        assert target.dbsize() == count


def small_cache(world: World) -> None:
    """With --ignore-memory, a backup goes into a cache that is smaller than a full batch."""
    cluster = Kvorum(world, 1)
    target = cluster.leaders()[0]
    target.eval("for n = 1, 20000 do redis.call('SETRANGE', n, 200, 'x') end", 0)
    location = back_up(world, cluster)
    send(target, "FLUSHALL", "CONFIG SET maxmemory 400kb maxmemory-policy allkeys-lru")
    world.importer(location, cluster, "--ignore-memory").finish("Restored 20,000 keys", "the target evicted")
