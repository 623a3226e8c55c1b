"""Makes every time series call of redis-py with each of its options, in both protocols. Arguments: cluster|standalone HOST:PORT."""

import math
import sys
import threading

import redis

A, B, DOWN = "{x}a", "{x}b", "{x}down"


def same(got, expected):
    assert got == expected, f"{got!r} instead of {expected!r}"


def writes(ts):
    options = dict(retention_msecs=900, labels={"o": "1"}, chunk_size=64, duplicate_policy="last", ignore_max_time_diff=3, ignore_max_val_diff=0.5)
    ts.create("create", uncompressed=True, **options)
    ts.create("alter")
    ts.alter("alter", **options)
    same(ts.madd([("create", 7, 2)]) + ts.madd([("alter", 7, 2)]), [7, 7])
    same(ts.add("add", 7, 2, uncompressed=True, on_duplicate="sum", **options), 7)
    same(ts.incrby("incrby", 2, timestamp=7, uncompressed=True, **options), 7)
    same(ts.decrby("decrby", -2, timestamp=7, uncompressed=True, **options), 7)
    for key in ["create", "alter", "add", "incrby", "decrby"]:
        same(ts.add(key, 9, 2.25), 7)
        same(ts.get(key), [7, 2])
        info = ts.info(key)
        same([info.retention_msecs, info.labels, info.chunk_size, info.duplicate_policy], [900, {"o": "1"}, 64, "last"])
    ts.add("add", 7, 0.1, labels={"o": "1"}, on_duplicate="sum")
    same(ts.get("add"), [7, 2.1])
    same([ts.delete("add", "-", "+"), ts.get("add")], [1, None])
    assert ts.add("add", "*", "nan") > 1_700_000_000_000 and math.isnan(ts.get("add")[1])
    same(ts.pipeline(transaction=False).incrby("piped", 1, timestamp=4).incrby("piped", 1, timestamp=5).execute(), [4, 5])


def ranges(ts):
    ts.create(A, labels={"kind": "raw", "name": "a"})
    ts.create(DOWN, labels={"name": "down"})
    ts.createrule(A, DOWN, "sum", 10, align_timestamp=1)
    ts.madd([(A, 1, 1), (A, 35, 8), (A, 4, 3)])
    same([ts.get(DOWN), ts.get(DOWN, latest=True), ts.info(DOWN).source_key], [[1, 4], [31, 8], A])
    for key, aggregators, options, rows in [
        (A, None, {}, [[1, 1], [4, 3], [35, 8]]),
        (A, None, dict(filter_by_ts=[1, 4], filter_by_min_value=2, filter_by_max_value=9), [[4, 3]]),
        (DOWN, None, dict(latest=True), [[1, 4], [31, 8]]),
        (A, ["avg", "max"], dict(bucket_size_msec=10, align=1), [[1, 2, 3], [31, 8, 8]]),
        (A, ["sum"], dict(bucket_size_msec=12, bucket_timestamp="mid", empty=True), [[6, 4], [18, 0], [30, 8]]),
    ]:
        for name, expected in [("range", rows[:2]), ("revrange", rows[::-1][:2])]:
            same(getattr(ts, name)(key, 0, 99, count=2, aggregation_type=aggregators, **options), expected)
            found = getattr(ts, "m" + name)(0, 99, [f"name={key[3:]}"], count=2, aggregation_type=aggregators, **options)
            same(found, {key: [{}, {"aggregators": aggregators or []}, expected]})
            lists = aggregators and [",".join(aggregators)] * 2
            joined = getattr(ts, "n" + name)([key, key], 0, 99, count=2, aggregators=lists, **options)
            same(joined, [[row[0], row[1:] * 2] for row in expected])
    same(ts.mget(["name=down"], latest=True, with_labels=True), {DOWN: [{"name": "down"}, [31, 8]]})
    ts.deleterule(A, DOWN)
    assert not ts.info(A).rules


def searches(ts):
    keys = [f"k{n}" for n in range(10)]
    for n, key in enumerate(keys):
        ts.add(key, 1 + n // 8, n, labels={"kind": "many", "odd": n % 2})
    same(sorted(ts.queryindex(["kind=many"])), keys)
    same(sorted(ts.queryindex(["kind=(many,raw)", "odd!=0", "name="])), keys[1::2])
    same([ts.querylabels(filters=["kind=many"]), ts.querylabels("kind")], [{"kind", "odd"}, {"many", "raw"}])
    same(ts.mget(["kind=many"], select_labels=["odd", "no"])["k3"], [{"odd": "1", "no": None}, [1, 3]])
    for search, step in [(ts.mrange, 1), (ts.mrevrange, -1)]:
        same(sorted(search(2, "+", ["kind=many"], exclude_empty=True)), keys[8:])
        same(search("-", "+", ["kind=many"], select_labels=["odd"])["k2"][0], {"odd": "0"})
        group = search("-", "+", ["kind=many"], with_labels=True, groupby="odd", reduce="sum")["odd=1"]
        same([group[0]["odd"], group[-1]], ["1", [[1, 16], [2, 9]][::step]])


def waits(ts):
    same(ts.read(A, 2, max_count=1), [[4, 3]])
    same(ts.read(A, "+", block_milliseconds=30, block_min_count=2), [[35, 8]])
    same(ts.read("block", "$", block_milliseconds=30), [])
    threading.Timer(0.1, lambda: [ts.add(B, time, 1) for time in (5, 6)]).start()
    same(ts.read(B, "-", block_milliseconds=0, block_min_count=2), [[5, 1], [6, 1]])


mode, address = sys.argv[1:]
for protocol in (2, 3):
    options = dict(protocol=protocol, decode_responses=True, legacy_responses=False)
    client = (redis.RedisCluster if mode == "cluster" else redis.Redis).from_url(f"redis://{address}", **options)
    client.flushall()
    modules = redis.Redis.from_url(f"redis://{address}", **options).info()["modules"]
    same([module["name"] for module in modules], ["timeseries", "ReJSON", "bf"])
    for check in (writes, ranges, searches, waits):
        check(client.ts())
