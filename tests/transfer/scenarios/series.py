"""Time series with their compaction rules.

Each `timeseries-*` folder has the series of an RDB file that this release of RedisTimeSeries wrote, and its recorded replies:
`reads` after loading the file, `writes` that close the open buckets, and `restore` with its DUMP payloads.
"""

import gzip
import io
import json
import math
from pathlib import Path
from typing import Any

import rdb
from checks import EQUAL
from dataset import send
from make_files import DATA
from module_mock import ModuleMock
from processes import Kvorum, Redis, World, wait
from scenarios.cutover import COPYING, NOTIFYING, cut_over, following
from scenarios.export import export
from scenarios.from_backup import back_up

NEWEST = DATA / "timeseries-8.10"
OLDER = DATA / "timeseries-1.12"


def parse(stream: io.StringIO) -> Any:
    line = stream.readline()[:-2]
    if line[0] == "*":
        return [parse(stream) for _ in range(int(line[1:]))]
    if line[0] == "$":
        return None if line == "$-1" else stream.read(int(line[1:]) + 2)[:-2].encode("latin-1")
    return int(line[1:]) if line[0] == ":" else line[1:].encode("latin-1")


def comparable(command: str, reply: Any) -> Any:
    if command == "TS.INFO":
        fields = dict(zip(reply[::2], reply[1::2], strict=True))
        # Release 1.12 shows no policy for a series that follows the server's.
        fields[b"duplicatePolicy"] = fields[b"duplicatePolicy"] or b"block"
        return list((fields | {b"memoryUsage": 0, b"chunkCount": 0, b"rules": sorted(fields[b"rules"])}).values())
    return sorted(reply) if command in ("TS.QUERYINDEX", "TS.MGET") else reply


def is_same(found: Any, expected: Any) -> bool:
    if isinstance(expected, list):
        return len(found) == len(expected) and all(map(is_same, found, expected))
    return found == expected or isinstance(expected, bytes) and math.isclose(float(found), float(expected), rel_tol=1e-12)


def assert_replies(server: Kvorum, folder: Path, *parts: str) -> None:
    """The server's first shard must have all keys."""
    client = server.leaders()[0]
    recorded = json.loads(gzip.decompress((folder / "replies.json.gz").read_bytes()))
    for words, reply in (line for part in parts for line in recorded[part]):
        found = comparable(words[0], client.execute_command(words[0], *(word.encode("latin-1") for word in words[1:])))
        expected = comparable(words[0], parse(io.StringIO(reply, newline="")))
        assert is_same(found, expected), (words, found, expected)


def add_trimmed(server: Kvorum) -> None:
    """A source whose retention has removed most samples of its open buckets."""
    client = server.leaders()[0]
    send(client, "TS.CREATE raw RETENTION 5 CHUNK_SIZE 48 ENCODING UNCOMPRESSED", "TS.CREATE sum", "TS.CREATE avg")
    send(client, "TS.CREATERULE raw sum AGGREGATION sum 1000", "TS.CREATERULE raw avg AGGREGATION avg 1000")
    send(client, "TS.MADD " + " ".join(f"raw {n} {n}" for n in range(1, 100)))


def close_trimmed(server: Kvorum, prefix: str = "") -> list[float]:
    server.ask("TS.MADD", f"{prefix}raw", 100, 100, f"{prefix}raw", 1000, 0)
    return [float(server.ask("TS.GET", prefix + key)[1]) for key in ("sum", "avg")]


def files(world: World) -> None:
    """The module's files and payloads give its replies, and so does an export of them."""
    target = Kvorum(world, 1, shards=1)
    for folder in (NEWEST, OLDER):
        assert_replies(target, folder, "restore")
        world.importer(folder / "dump.rdb", target, "--flush").finish("Imported")
        export(world, target, "series.rdb", "--replace").finish("requires RedisTimeSeries")
        assert_replies(target, folder, "reads", "writes")
        world.importer("series.rdb", target, "--flush").finish("Imported")
        assert_replies(target, folder, "reads", "writes")
        target.ask("FLUSHALL")

    snapshot = (NEWEST / "dump.rdb").read_bytes()
    commands = rdb.aof("TS.MADD {c}:source 1700000065000 11 ts:empty 1 2", "TS.ADD ts:bits 3301756157734 1")
    world.importer(world.file(snapshot + commands), target, "--prefix", "p").finish("2 commands")
    assert target.ask("TS.GET", "p{c}:sum") == [1700000050000, b"208.25"] and target.ask("TS.GET", "pts:empty") == [1, b"2"]

    # A later sample must not recreate a part of a series that was skipped for its format version.
    unreadable = world.file(snapshot[:-8].replace(b"\x09\x05\x07ts:bits", b"\x03\x05\x07ts:bits") + bytes(8) + commands)
    world.importer(unreadable, target, "--flush").finish("before 1.8", "TS.ADD commands on skipped time series", code=1)
    world.importer(unreadable, target, "--flush", "--skip-unsupported").finish("Skipped 1 unsupported key")
    assert not target.ask("EXISTS", "ts:bits")


def lost_rules(world: World) -> None:
    """A rule across slots or selections is named, unless it was inactive already."""
    source = Kvorum(world, 1, more_flags=NOTIFYING)
    target = Kvorum(world, 1, shards=2)
    add_trimmed(source)
    send(source.leaders()[0], "TS.CREATE gone", "TS.CREATERULE raw gone AGGREGATION max 1000", "DEL gone")
    export(world, source, "series.rdb", "--match", "sum").finish('"raw" to "sum"', code=1)
    export(world, source, "series.rdb", "--skip-unsupported").finish("Skipped 3 keys")
    export(world, source, "series.rdb", "--replace", "--skip-unsupported", "--keep-series").finish("Wrote 3 keys")
    for origin in ("series.rdb", f"redis://{source.address}"):
        output = world.importer(origin, target).finish("across slots", '"raw" to "sum"', '"raw" to "avg"', code=1)
        assert "gone" not in output
        world.importer(origin, target, "--match", "avg").finish("outside the selection", '"raw" to "avg"', code=1)
    assert target.keys() == 0
    world.importer("series.rdb", target, "--prefix", "{t}").finish("Imported 3 keys")
    assert close_trimmed(target, "{t}") == [5050, 50.5]

    mock = ModuleMock(world, source, (world.dir / "series.rdb").read_bytes())
    importer = following(world, mock.url, target, "--flush", "--skip-unsupported")
    mock.write("TS.ADD raw 1000 0")
    wait("the destination", lambda: target.ask("TS.GET", "sum"))
    cut_over(importer, 'dropping the compaction rule "raw" to "sum"')
    assert target.ask("TS.GET", "sum") == [0, b"4950"]


def by_scan(world: World) -> None:
    """Kvorum shows its open buckets. Those of the module are recovered from samples and results."""
    source = Kvorum(world, 1, more_flags=NOTIFYING)
    target = Kvorum(world, 1)
    world.importer(NEWEST / "dump.rdb", source).finish()
    importer = following(world, f"redis://{source.address}", target)
    add_trimmed(source)
    send(source.leaders()[0], "TS.CREATE cut RETENTION 5", "TS.CREATE cut:sum", "TS.CREATERULE cut cut:sum AGGREGATION sum 100")
    send(source.leaders()[0], "TS.MADD cut 1 1 cut 98 2 cut 100 0")
    # Only the comparison can find these.
    send(target.leaders()[0], "TS.DELETERULE {u}:source {u}:avg", "TS.DEL ts:bits 2 2", "TS.ALTER ts:empty LABELS a b")
    cut_over(importer)
    assert_replies(target, NEWEST, "reads", "writes")
    assert close_trimmed(target) == [5050, 50.5]
    # Kvorum also passes on the expired samples of a closed bucket.
    send(target.leaders()[0], "TS.ADD cut 99 4")
    assert target.ask("TS.GET", "cut:sum") == [0, b"7"]

    importer = world.importer(ModuleMock(world, source).url, target, "--flush", "--once", "--method", "scan")
    assert importer.finish(EQUAL, '"raw" to "avg" is estimated').count("estimated") == 1
    assert_replies(target, NEWEST, "reads", "writes")
    results = [target.ask("TS.GET", "avg", "LATEST"), *(round(value, 1) for value in close_trimmed(target))]
    assert results == [[0, b"50"], 5050, 50.5], results


def by_psync(world: World) -> None:
    """Commands are replayed, and a series that then differs is copied."""
    source = Kvorum(world, 1)
    target = Kvorum(world, 1)
    world.importer(NEWEST / "dump.rdb", source).finish()
    mock = ModuleMock(world, source, (NEWEST / "dump.rdb").read_bytes())
    source.ask("CONFIG", "SET", "ts-duplicate-policy", "max")
    importer = following(world, mock.url, target)
    assert_replies(target, NEWEST, "reads")
    mock.write("TS.ADD {c}:source 1700000065000 11", "TS.ADD new 1 1")
    wait("the replay", lambda: target.ask("EXISTS", "new"))
    importer.kill()
    importer = following(world, mock.url, target)
    cut_over(importer, "Comparing all keys", COPYING, 'identical results (first argument "new")')
    assert target.ask("TS.GET", "{c}:sum") == [1700000050000, b"208.25"] and b"max" in target.ask("TS.INFO", "new")


def to_server(world: World) -> None:
    """An export needs a release of the module that can hold the series."""
    source = Kvorum(world, 1)
    target = Kvorum(world, 1)
    world.importer(NEWEST / "dump.rdb", source).finish()
    add_trimmed(source)
    export(world, source, Redis(world).url).finish("require RedisTimeSeries", code=1)
    old = ModuleMock(world, target, release=11000)
    export(world, source, old.url).finish("module lacks: 3", code=1)
    export(world, source, old.url, "--match", "???").finish(EQUAL)
    assert close_trimmed(target) == [5050, 50.5]
    export(world, source, ModuleMock(world, target).url, "--flush").finish(EQUAL)
    assert_replies(target, NEWEST, "reads", "writes")


def large_backup(world: World) -> None:
    """A series that is large enough to be restored in pieces keeps the expired samples of its buckets."""
    server = Kvorum(world, 1)
    client = server.leaders()[0]
    for key, duration in (("open", 1_000_000), ("closed", 10_000), ("raised", 10_000)):
        send(client, f"TS.CREATE {key} RETENTION 35000 ENCODING UNCOMPRESSED", f"TS.CREATE {key}:count")
        send(client, f"TS.CREATERULE {key} {key}:count AGGREGATION count {duration}")
        for start in range(0, 40_000, 5000):
            client.execute_command("TS.MADD", *(word for n in range(start, start + 5000) for word in (key, n, 1)))
    send(client, "TS.ALTER raised RETENTION 0")
    world.importer(back_up(world, server), server, "--flush").finish("Restored 6 keys")
    assert server.ask("TS.GET", "open:count", "LATEST") == [0, b"40000"]
    for key in ("closed", "raised"):
        send(client, f"TS.ADD {key} 6000 2 ON_DUPLICATE LAST")
        assert server.ask("TS.RANGE", f"{key}:count", 0, 0) == [[0, b"10000"]]
