"""Azure's Redis services as source and as rollback target, and the files of KeyDB and Dragonfly."""

import socket

import dataset
import rdb
import redis
from checks import EQUAL, IN_STEP, digest
from managed_mock import ManagedMock
from processes import Kvorum, Redis, World, wait

from scenarios.cutover import NOTIFYING, cut_over, following
from scenarios.export import export, fill


def cache(world: World, policy: str) -> ManagedMock:
    shards = [ManagedMock(world, Redis(world, "--databases", 1), policy) for _ in range(2 if policy == "oss" else 1)]
    for shard in shards:
        shard.shards = shards
    return shards[0]


def policies(world: World) -> None:
    """Data goes into each clustering policy and back, without ROLE, PSYNC or notifications."""
    cluster = Kvorum(world, 1, shards=2)
    fill(world, cluster)
    expected = digest(cluster.leaders())
    for policy in ("none", "enterprise", "oss"):
        managed = cache(world, policy)
        export(world, cluster, managed.url, "--mirror").finish(EQUAL)
        assert digest([shard.backend.client for shard in managed.shards]) == expected
        world.importer(managed.url, cluster, "--flush").finish("use --once", code=1)
        world.importer(managed.url, cluster, "--flush", "--once").finish(EQUAL)
        assert digest(cluster.leaders()) == expected
    export(world, cluster, managed.url, "--flush").finish("use --mirror", code=1)


def late_write(world: World) -> None:
    """An export follows a shard to another port, and its delayed write cannot overwrite a newer one."""
    cluster, managed = Kvorum(world, 1), cache(world, "oss")
    dataset.send(cluster.leaders()[0], "CONFIG SET notify-keyspace-events EA")
    exporter = export(world, cluster, managed.url, "--follow")
    exporter.expect(IN_STEP)
    old = managed.shards[1]
    managed.shards[1] = ManagedMock(world, old.backend, "oss")
    managed.shards[1].value_to_hold = b"stale"
    old.listener.shutdown(socket.SHUT_RDWR)
    old.disconnect()
    cluster.ask("SET", "a", "stale")
    held = wait("the delayed write", lambda: exporter.check_alive() and managed.shards[1].held)
    cluster.ask("SET", "a", "current")
    cut_over(exporter)
    [outcome] = old.backend.client.pipeline(transaction=False).execute_command(*held).execute(raise_on_error=False)
    assert isinstance(outcome, redis.ResponseError) and old.backend.client.get("a") == b"current", outcome


def failover(world: World) -> None:
    """A failover without replication IDs needs a flag, which does not accept a server that has lost its data."""
    target, managed = Kvorum(world, 1), ManagedMock(world, Redis(world, *NOTIFYING))

    def fail_over(*commands: str) -> None:
        successor = Redis(world, *NOTIFYING)
        dataset.send(successor.client, *commands)
        managed.backend = successor
        managed.disconnect()

    managed.backend.client.set("a", 1)
    importer = following(world, managed.url, target)
    fail_over("MSET a 1 b 2")
    importer.finish("cannot be verified", "--accept-failover", code=1)
    importer = following(world, managed.url, target, "--accept-failover")
    fail_over("SET new 1")
    importer.finish("different history", code=1)
    assert target.ask("EXISTS", "a", "b") == 2
    fail_over("MSET a 1 b 2")
    importer = following(world, managed.url, target, "--accept-failover")
    fail_over("MSET a 1 c 3")
    cut_over(importer, "unverified failover")
    assert digest(target.leaders()) == digest([managed.backend.client])


def tokens(world: World) -> None:
    """All connections take a new token before the old one expires, so nothing is copied again."""
    target, managed = Kvorum(world, 1), ManagedMock(world, Redis(world, *NOTIFYING))
    world.importer(managed.url, target, "--source-password-file", world.file(b"\n")).finish("expected a password", code=1)
    managed.backend.client.set("a", 1)
    token = world.file(b"first\n")
    importer = following(world, managed.url, target, "--source-password-file", token)
    scans = managed.scans
    token.write_text("second\r\n", encoding="utf-16")
    wait("the renewal", lambda: importer.check_alive() and set(managed.logins.copy().values()) == {b"second"})
    managed.backend.client.set("b", 2)
    wait("the next write", lambda: importer.check_alive() and target.ask("GET", "b"))
    assert managed.scans == scans
    cut_over(importer)


def forks(world: World) -> None:
    """What only KeyDB or Dragonfly can hold is named, and can be skipped."""
    target, text = Kvorum(world, 1), rdb.string(b"1")
    member_ttl = b"".join(b"\xfa" + rdb.string(b"keydb-subexpire-" + name) + text for name in (b"key", b"when"))
    values = {
        "KeyDB's member TTLs": (2, b"\x01" + text + member_ttl),
        "KeyDB's cron jobs": (64, text + bytes(16) + b"\x01" + text + b"\0"),
        "Dragonfly's JSON documents": (30, text),
        "Dragonfly's hashes with field TTLs": (31, b"\x01" + 3 * text),
        "Dragonfly's sets with member TTLs": (32, b"\x01" + 2 * text),
        "Dragonfly's Bloom filters": (33, bytes(20) + b"\x01\x07" + text),
    }
    records = [bytes([kind]) + rdb.string(b"key:%d" % kind) + body for kind, body in values.values()]
    file = world.file(rdb.snapshot(*records, b"\xdc\x03" + bytes(7) + rdb.string_key(b"sticky", b"v"), version=9))
    world.importer(file, target).finish(*values, "key:2", code=1)
    world.importer(file, target, "--skip-unsupported").finish("STICK")
    assert target.ask("KEYS", "*") == [b"sticky"]
    compressed = rdb.snapshot(b"\xfa" + rdb.string(b"df-ver") + text, b"\xca", version=9)
    world.importer(world.file(compressed), target, "--flush").finish("SAVE RDB", code=1)
