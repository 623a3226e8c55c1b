"""JSON and the probabilistic types.

Redis 8.8 with RedisJSON 8.10 and RedisBloom 8.8 wrote the file in `modules-8.8`; Redis 7.4 with 8.6 and 2.8 the one in `modules-7.4`.
"""

import rdb
from checks import EQUAL, assert_same
from dataset import send
from make_files import DATA
from module_mock import ModuleMock
from processes import Kvorum, Redis, World, wait
from scenarios.cutover import COPYING, NOTIFYING, cut_over, following
from scenarios.export import export
from scenarios.from_backup import back_up

NEWEST = DATA / "modules-8.8/dump.rdb"
OLDER = DATA / "modules-7.4/dump.rdb"
COUNTS = "9 JSON documents, 3 Bloom filters, 3 Cuckoo filters, 2 Count-Min sketches, 2 Top-K lists, 3 t-digests"
TOO_DEEP = rdb.module_value("ReJSON-RL", 3, b"[" * 200 + b"]" * 200)
WRITES = (
    "JSON.NUMINCRBY json:doc $.z 1",
    "BF.ADD bf:empty new",
    "CF.ADD cf:empty new",
    "CMS.INCRBY cms:empty new 1",
    "TOPK.ADD topk:part new",
    "TDIGEST.ADD td:small 7",
)


def values(server: Kvorum, prefix: str = "") -> dict[str, str]:
    """The payload and the TTL of each key, except time series and the importer's marker."""
    return {
        key.decode().removeprefix(prefix): f"{client.dump(key).hex()} {client.pexpiretime(key)}"
        for client in server.leaders()
        for key in client.keys(prefix + "*")
        if client.type(key) != b"TSDB-TYPE" and not key.startswith(b"kvorum-import:")
    }


def files(world: World) -> None:
    """Values survive an export and a backup."""
    server = Kvorum(world, 1)
    world.importer(NEWEST, server).finish(COUNTS, "Imported 45 keys")
    assert server.ask("JSON.GET", "json:doc", "$.z") == b"[137]" and server.ask("BF.CARD", "bf:fixed") == 71
    expected = values(server)

    export(world, server, "all.rdb", "--skip-unsupported", "--keep-modules").finish("Wrote 45", "RedisJSON", "RedisBloom")
    world.importer("all.rdb", server, "--flush").finish()
    assert_same(values(server), expected)
    export(world, server, "series.rdb", "--skip-unsupported", "--keep-series").finish("Skipped 22 keys", "--keep-modules")
    assert "JSON" not in export(world, server, "valkey.rdb", "--rdb-version", 80).finish("(require RedisBloom)", code=1)

    # A backup import sends this filter in pieces.
    send(server.leaders()[0], "BF.RESERVE bf:large 0.01 400000", "BF.ADD bf:large a", "EXPIRE bf:large 100000")
    backup = back_up(world, server)
    world.importer(backup, server, "--match", "bf:*", "--prefix", "copy:").finish("Restored 4 keys")
    assert_same(values(server, "copy:bf:"), values(server, "bf:"))


def commands(world: World) -> None:
    """An AOF is replayed without the values that Kvorum cannot hold, which are named with the cause."""
    target = Kvorum(world, 1, shards=2)
    records = [
        b"\xf7" + rdb.module_value("ft_index0", 25, 1, 1, b"index"),
        rdb.module_key(b"deep", TOO_DEEP),
        rdb.module_key(b"future", rdb.module_value("MBbloom--", 99)),
        rdb.module_key(b"short", rdb.module_value("CMSk-TYPE", 0, 2, 2, 0, b"")),
    ]
    writes = ["JSON.MSET a $ 1 deep $[0] 2 b $ 3", "BF.ADD future a", "BF.RESERVE full 0.01 1 NONSCALING", "BF.MADD full a b"]
    writes += ["BF.ADD full c", "CMS.INITBYDIM {c}1 9 2", "CMS.INCRBY {c}1 a 2", "CMS.MERGE {c}1 1 {c}1 WEIGHTS 3"]
    aof = world.file(rdb.snapshot(*records) + rdb.aof(*writes))
    reasons = (
        'JSON documents that exceed the limit on nesting depth: 1 (first key: "deep")',
        "Bloom filters in format version 99",
        "corrupt Count-Min sketches",
        "BF.ADD commands on skipped Bloom filters",
        "has search indexes",
    )
    world.importer(aof, target).finish(*reasons, code=1)
    world.importer(aof, target, "--skip-unsupported", "--prefix", "p").finish("Skipped 3 unsupported keys")
    assert target.keys() == 4 and target.ask("JSON.GET", "pb") == b"3" and target.ask("CMS.QUERY", "p{c}1", "a") == [6]

    # The check uses the target's settings.
    target.ask("CONFIG", "SET", "cf-max-expansions", 1)
    wait("the setting", lambda: target.ask("CONFIG", "GET", "cf-max-expansions")[1] == b"1")
    world.importer(world.file(rdb.aof("CF.ADD a a")), target, "--flush", "--dry-run").finish("Maximum expansions", code=1)


def by_psync(world: World) -> None:
    """Commands are replayed, and a value that then differs is copied."""
    source = Kvorum(world, 1)
    target = Kvorum(world, 1)
    world.importer(NEWEST, source).finish()
    source.ask("CONFIG", "SET", "bf-initial-size", 5000)
    mock = ModuleMock(world, source, NEWEST.read_bytes())
    # The text of this document, in CBOR.
    mock.dumps[b"json:string"] = rdb.module_value("ReJSON-RL", 4, b"\x69just text")
    source.ask("ACL", "SETUSER", "default", "-dump")
    world.importer(mock.url, target, "--dry-run").finish("DUMP", code=1)
    source.ask("ACL", "SETUSER", "default", "+dump")

    importer = following(world, mock.url, target)
    mock.write(*WRITES)
    wait("the replay", lambda: target.ask("TDIGEST.MAX", "td:small") == b"7")
    assert_same(values(target), values(source))
    mock.write("BF.ADD new a")
    cut_over(importer, "Comparing all keys", COPYING, 'identical results (first argument "new")')
    assert_same(values(target), values(source))


def by_scan(world: World) -> None:
    """The cutover finds the writes that send no notification."""
    source = Kvorum(world, 1, more_flags=NOTIFYING)
    target = Kvorum(world, 1)
    world.importer(OLDER, source).finish()
    mock = ModuleMock(world, source)
    mock.hidden_info += ("rdb_changes",)
    flags = ("--method", "scan", "--prefix", "p:")
    importer = following(world, mock.url, target, *flags)
    mock.dumps[b"late"] = TOO_DEEP
    source.ask("JSON.SET", "late", "$", "[]")
    importer.finish('limit on nesting depth (key "late")', code=1)
    mock.dumps.clear()

    importer = following(world, mock.url, target, *flags)
    send(source.leaders()[0], *WRITES, "CF.ADD new a")
    wait("the document", lambda: target.ask("JSON.GET", "p:json:doc") == source.ask("JSON.GET", "json:doc"))
    send(target.leaders()[0], "JSON.SET p:json:numbers $.d 0.10000000000000002")
    cut_over(importer, "send no keyspace notifications", "the only proof is one full comparison")
    assert_same(values(target, "p:"), values(source))


def skipped_live(world: World) -> None:
    """A live import skips and names the values that Kvorum cannot hold, whenever they appear."""
    source = Kvorum(world, 1, more_flags=NOTIFYING)
    target = Kvorum(world, 1)
    future = rdb.module_value("MBbloom--", 99)
    send(source.leaders()[0], "JSON.SET deep $ []", "BF.ADD future a")
    mock = ModuleMock(world, source, rdb.snapshot(rdb.module_key(b"deep", TOO_DEEP), rdb.module_key(b"future", future)))
    mock.dumps = {b"deep": TOO_DEEP, b"future": future, b"late": future}
    flags = ("--skip-unsupported", "--prefix", "p:")
    reasons = ("skipping JSON documents that exceed the limit on nesting depth", "skipping Bloom filters in format version 99")

    # Only the comparison finds that `late` is unsupported.
    importer = following(world, mock.url, target, *flags)
    mock.write("BF.ADD late a", "BF.ADD kept a")
    wait("the replay", lambda: target.ask("EXISTS", "p:kept"))
    cut_over(importer, *reasons)
    assert values(target, "p:").keys() == {"kept"}

    # A supported filter replaces a skipped one without a notification.
    target.ask("FLUSHALL")
    importer = following(world, mock.url, target, *flags, "--method", "scan")
    del mock.dumps[b"future"]
    source.ask("DEL", "future", "kept")
    wait("the deletion", lambda: not target.ask("EXISTS", "p:kept"))
    source.ask("BF.ADD", "future", "b")
    cut_over(importer, *reasons)
    assert values(target, "p:").keys() == {"future"}


def to_server(world: World) -> None:
    """An export needs the modules, and accepts that RedisJSON rounds floats."""
    source = Kvorum(world, 1)
    target = Kvorum(world, 1)
    world.importer(NEWEST, source).finish()
    plain = Redis(world)
    export(world, source, plain.url).finish("JSON documents (require RedisJSON 2.0): 9", "(require RedisBloom 2.4)", code=1)
    export(world, source, plain.url, "--skip-unsupported").finish(EQUAL)
    assert plain.client.dbsize() == 1

    mock = ModuleMock(world, target)
    source.ask("JSON.SET", "floats", "$", "[0.10000000149011612]")
    # The same number as a CBOR array of single precision.
    mock.dumps[b"floats"] = rdb.module_value("ReJSON-RL", 4, bytes.fromhex("d85544cdcccc3d"))
    export(world, source, mock.url).finish(EQUAL, 'rounded floats in JSON documents; first key: "floats"')
    assert_same(values(target), values(source))
