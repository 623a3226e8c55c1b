"""Makes every JSON and probabilistic call of redis-py, directly and in pipelines. Arguments: cluster|standalone HOST:PORT.

Each check yields calls with their expected results. It runs in both protocols, and fails if it leaves out a public method.
"""

import json
import math
import os
import sys
import tempfile
import warnings
from pathlib import Path

import redis
from redis.commands.bf.commands import BFCommands, CFCommands, CMSCommands, TDigestCommands, TOPKCommands
from redis.commands.json.commands import JSONCommands

# One slot, so that a cluster accepts the transactions.
A, B, C = "{x}a", "{x}b", "{x}c"
PROFILE = {"name": "Zoë", "visits": 3, "active": True, "tags": ["a"], "home": {"name": "Leeds", "zip": None}}


def fields(**expected):
    return lambda info: all(info[name] == value for name, value in expected.items())


def documents(api):
    yield api.set(A, "$", PROFILE, xx=True), None
    yield api.set(A, "$", PROFILE, nx=True), True
    yield api.get(A), PROFILE
    yield api.get(A, "$..name", no_escape=True), ["Zoë", "Leeds"]
    yield api.get(A, "$.visits", "$.absent"), {"$.visits": [3], "$.absent": []}
    yield api.get(B), None
    yield api.jsonset(B, ".", {b"visits": 1}, decode_keys=True), True
    yield api.jsonget(B, ".visits"), 1
    yield api.mget([A, B, C], "$.visits"), [[3], [1], None]
    yield api.mset([(B, "$.visits", 2), (C, "$", {"visits": 0.5})]), True
    yield api.jsonmget([B, C], ".visits"), [2, 0.5]
    yield api.merge(B, "$", {b"visits": None, b"items": [{"n": 1}, {"n": 5}]}, decode_keys=True), True
    yield api.get(B, "$.items[?(@.n > 2)]"), [{"n": 5}]
    yield api.objkeys(B), [b"items"]
    yield api.resp(C), ["{", "visits", 0.5]
    yield api.debug("MEMORY", A), lambda size: size > 0
    # A JSONPath returns a list of matches, and a legacy path one value.
    for root, matches in [("$", lambda value: [value]), ("", lambda value: value)]:
        yield api.set(A, "$", PROFILE), True
        yield api.type(A, f"{root}.tags"), [matches(b"array")]
        yield api.objlen(A, f"{root}.home"), matches(2)
        yield api.objkeys(A, f"{root}.home"), matches([b"name", b"zip"])
        yield api.numincrby(A, f"{root}.visits", 2), [5]
        yield api.nummultby(A, f"{root}.visits", 1.5), [7.5]
        yield api.toggle(A, f"{root}.active"), matches(False)
        yield api.strappend(A, "!", f"{root}.name"), matches(5)
        yield api.strlen(A, f"{root}.name"), matches(5)
        yield api.arrappend(A, f"{root}.tags", "b", 7), matches(3)
        yield api.arrinsert(A, f"{root}.tags", 1, {}, "a"), matches(5)
        yield api.arrindex(A, f"{root}.tags", "a", start=1, stop=4), matches(2)
        yield api.arrpop(A, f"{root}.tags"), ["7"] if root else 7
        yield api.arrtrim(A, f"{root}.tags", 1, 2), matches(2)
        yield api.arrlen(A, f"{root}.tags"), matches(2)
        yield api.clear(A, f"{root}.home"), 1
        yield api.forget(A, f"{root}.active"), 1
        yield api.get(A), {"name": "Zoë!", "visits": 7.5, "tags": [{}, "a"], "home": {}}
        yield api.delete(A), 1
    yield api.set_file(A, "$", "{x}/profile.json", nx=True), True
    yield api.get(A), PROFILE


def folder_and_help(api):
    yield api.set_path("$", "{x}"), {"{x}/profile.json": True}
    yield api.get("{x}/profile"), PROFILE
    # The cluster client cannot route a command without a key.
    if mode == "standalone":
        yield api.debug("HELP"), lambda lines: "MEMORY" in lines[0]


def bloom(api):
    yield api.create(A, 0.001, 2, expansion=4), True
    yield api.add(A, "a"), 1
    yield api.madd(A, "a", "b", b"\xff"), [0, 1, 1]
    yield api.insert(A, ["b", "c"], noCreate=True), [0, 1]
    yield api.exists(A, b"\xff"), 1
    yield api.mexists(A, "a", "z"), [1, 0]
    yield api.card(A), 4
    yield api.info(A), fields(capacity=10, filterNum=2, insertedNum=4, expansionRate=4)
    yield api.reserve(B, 0.01, 50, noScale=True), True
    yield api.info(B), fields(capacity=50, expansionRate=None)
    yield api.insert(C, ["a"], capacity=30, error=0.001, expansion=3), [1]
    yield api.info(C), fields(capacity=30, expansionRate=3)
    yield api.insert("{x}fixed", ["a"], noScale=True), [1]


def cuckoo(api):
    yield api.create(A, 64, expansion=2, bucket_size=4, max_iterations=9), True
    yield api.add(A, "a"), 1
    yield api.addnx(A, "a"), 0
    yield api.insert(A, ["a", "b"], nocreate=True), [1, 1]
    yield api.insertnx(A, ["b", "c"], nocreate=True), [0, 1]
    yield api.count(A, "a"), 2
    yield api.delete(A, "b"), 1
    yield api.exists(A, "b"), 0
    yield api.mexists(A, "a", "z"), [1, 0]
    yield api.info(A), fields(bucketNum=16, insertedNum=3, deletedNum=1, bucketSize=4, expansionRate=2, maxIteration=9)
    yield api.reserve(B, 100), True
    yield api.insertnx(C, ["a", "a"], capacity=16), [1, 0]
    yield api.info(C), fields(bucketNum=8)


def chunks(api):
    """Copies a filter to another shard."""
    items = list(range(50))
    yield api.insert("a", items, capacity=5000), [1] * 50
    cursor, data = api.scandump("a", 0)
    while cursor:
        yield api.loadchunk("b", cursor, data), b"OK"
        cursor, data = api.scandump("a", cursor)
    yield api.mexists("b", "absent", *items), [0] + [1] * 50


def count_min(api):
    yield api.initbydim(A, 200, 7), True
    yield api.initbyprob(B, 0.01, 0.01), True
    yield api.incrby(A, ["a", "b"], [3, 4]), [3, 4]
    yield api.merge(B, 1, [A]), True
    yield api.merge(B, 2, [A, B], weights=[2, 3]), True
    yield api.query(B, "a", "b", "z"), [15, 20, 0]
    yield api.info(B), fields(width=200, depth=7, count=35)


def top_k(api):
    yield api.reserve(A, 2, 1000, 4, 0.5), True
    yield api.add(A, "a", "b", "b"), [None] * 3
    yield api.incrby(A, ["c", "b"], [9, 1]), [b"a", None]
    yield api.query(A, "a", "c"), [0, 1]
    yield api.count(A, "b", "z"), [3, 0]
    yield api.list(A), [b"c", b"b"]
    yield api.list(A, withcount=True), [b"c", 9, b"b", 3]
    yield api.info(A), lambda info: fields(k=2, width=1000, depth=4)(info) and float(info.decay) == 0.5


def t_digest(api):
    yield api.create(A, compression=200), True
    yield api.add(A, [4, 1, 5, 2, 3]), b"OK"
    yield api.min(A), 1
    yield api.max(A), 5
    yield api.quantile(A, 0, 0.5, 1), [1, 3, 5]
    yield api.cdf(A, 0, 3, 9), [0, 0.5, 1]
    yield api.trimmed_mean(A, 0.2, 0.8), 3
    yield api.rank(A, 0, 2.5, 9), [-1, 2, 5]
    yield api.revrank(A, 0, 2.5, 9), [5, 3, -1]
    yield api.byrank(A, 1, 5), [2, math.inf]
    yield api.byrevrank(A, 0, 5), [5, -math.inf]
    yield api.merge(B, 1, A), b"OK"
    yield api.merge(B, 2, A, A, compression=50, override=True), b"OK"
    yield api.info(B), lambda info: (info.compression, info.merged_weight + info.unmerged_weight) == (50, 10)
    yield api.reset(A), b"OK"
    yield api.min(A), math.isnan


# The accessor, its methods, the check that also runs in pipelines, and the checks that need each result at once.
FAMILIES = [
    ("json", JSONCommands, documents, folder_and_help),
    ("bf", BFCommands, bloom, chunks),
    ("cf", CFCommands, cuckoo, chunks),
    ("cms", CMSCommands, count_min),
    ("topk", TOPKCommands, top_k),
    ("tdigest", TDigestCommands, t_digest),
]


class Recorder:
    """Notes the names of the methods that are called."""

    def __init__(self, api):
        self.api = api
        self.calls = []

    def __getattr__(self, name):
        self.calls.append(name)
        return getattr(self.api, name)


def verify(where, got, expected):
    assert expected(got) if callable(expected) else got == expected, f"{where}: {got!r} instead of {expected!r}"


def check_family(client, name, methods, *checks):
    api = Recorder(getattr(client, name)())
    for check in checks:
        client.flushall()
        for got, expected in check(api):
            verify(f"{name}().{api.calls[-1]}", got, expected)
    missing = {method for method in dir(methods) if not method.startswith("_")} - set(api.calls)
    assert not missing, f"{name}() has untested methods: {missing}"

    # In a cluster transaction, redis-py passes an argument to its JSON reply parsers that they do not accept.
    for transaction in [False] if (mode, name) == ("cluster", "json") else [False, True]:
        client.flushall()
        pipeline = client.pipeline(transaction=transaction)
        api = Recorder(getattr(pipeline, name)())
        expectations = [expected for _, expected in checks[0](api)]
        for method, got, expected in zip(api.calls, pipeline.execute(), expectations, strict=True):
            verify(f"pipeline({transaction=}).{name}().{method}", got, expected)


mode, address = sys.argv[1:]
warnings.simplefilter("ignore", DeprecationWarning)
with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    Path("{x}").mkdir()
    Path("{x}/profile.json").write_text(json.dumps(PROFILE))
    for protocol in (2, 3):
        print(f"RESP{protocol}", file=sys.stderr)
        connect = (redis.RedisCluster if mode == "cluster" else redis.Redis).from_url
        client = connect(f"redis://{address}", protocol=protocol, legacy_responses=False, socket_timeout=60)
        for family in FAMILIES:
            check_family(client, *family)
        across_shards = client.json().pipeline(transaction=False).set("a", "$", [1]).set("b", "$", [2]).get("a").get("b")
        verify("json().pipeline", across_shards.execute(), [True, True, [1], [2]])
