"""The data of the recordings: every value type, and the reads that show it."""

import json
import shlex
import subprocess

from .release import PORT, call

YEAR_2100_MS = 4102444800000
MANY = " ".join(f"{n} m{n}" for n in range(600))

# Writes, followed by the read that shows their result. `#` stands for a key.
CASES = [
    ["SET # value", "GET #"],
    [f"SET # value PXAT {YEAR_2100_MS}", "PEXPIRETIME #"],
    ["SET # value", "DEL #", "EXISTS #"],
    ["SETRANGE # 1500000 end", "GETRANGE # -3 -1"],
    ["HSET # a 1 b 2", "HGETALL #"],
    [f"HSET # {MANY}", "HMGET # 0 599"],
    ["HSET # a 1 b 2", f"HPEXPIREAT # {YEAR_2100_MS} FIELDS 1 a", "HPEXPIRETIME # FIELDS 2 a b"],
    ["RPUSH # a b c", "LRANGE # 0 -1"],
    [f"RPUSH # {MANY}", "LRANGE # 1000 1003"],
    ["SADD # a b c", "SPOP #", "SMISMEMBER # a b c"],
    [f"SADD # {MANY}", "SPOP # 100", "SMISMEMBER # 1 2 3 4 5 6 7 8 9"],
    ["ZADD # 1.5 a 2 b", "ZRANGE # 0 -1 WITHSCORES"],
    [f"ZADD # {MANY}", "ZRANGE # 300 302 WITHSCORES"],
    ["PFADD # a b c", "PFCOUNT #"],
    ["XADD # * f v", "XGROUP CREATE # g 0", "XREADGROUP GROUP g alice STREAMS # >", "XPENDING # g"],
    [
        "TS.CREATE #",
        "TS.CREATE {#}avg",
        "TS.CREATERULE # {#}avg AGGREGATION avg 10",
        "TS.MADD # 1 1 # 2 4 # 11 7",
        "TS.RANGE {#}avg - + LATEST",
    ],
    ["JSON.SET # $ [1,2.5]", "JSON.NUMINCRBY # $[*] 1", "JSON.GET #"],
    ["BF.MADD # a b", "BF.MEXISTS # a b c"],
    ["CF.ADD # a", "CF.ADD # a", "CF.COUNT # a"],
    ["CMS.INITBYDIM # 20 3", "CMS.INCRBY # a 7", "CMS.QUERY # a b"],
    ["TOPK.RESERVE # 2", "TOPK.ADD # a a b", "TOPK.LIST # WITHCOUNT"],
    ["TDIGEST.CREATE #", "TDIGEST.ADD # 1 2 3", "TDIGEST.QUANTILE # 0.5"],
    ["EVAL \"return redis.call('incrby', KEYS[1], 7)\" 1 #", "GET #"],
    ["ACL SETUSER # on >example ~app:* +@read", "ACL GETUSER #"],
    ["CONFIG SET maxmemory-policy allkeys-lfu", "CONFIG GET maxmemory-policy"],
]

# These need an endpoint. With two shards, the hash tags `a` and `b` are on different ones.
CASES_ACROSS_SLOTS = [
    ["MSETNX {a}# 1 {b}# 2", "MGET {a}# {b}#"],
    [f"SET {{a}}# v PXAT {YEAR_2100_MS}", "RENAME {a}# {b}#", "PEXPIRETIME {b}#"],
    ["SADD {a}# x y", "SADD {b}# y z", "SINTERSTORE {b}#both {a}# {b}#", "SMISMEMBER {b}#both x y z"],
    ["EVAL \"redis.call('incr', '{a}#') redis.call('incr', '{b}#')\" 0", "MGET {a}# {b}#"],
]

Command = list[str]


def fill(prefix: str, cases: list[list[str]] = CASES, port: int = PORT, db: int = 0) -> list[Command]:
    """Runs the writes of the cases, and returns their reads."""
    reads = []
    for number, case in enumerate(cases):
        *writes, read = (shlex.split(line.replace("#", f"{prefix}{number}")) for line in case)
        for write in writes:
            call(*write, port=port, db=db)
        reads.append(read)
    return reads


def transaction(*lines: str, port: int) -> None:
    text = "\n".join(["MULTI", *lines, "EXEC"])
    subprocess.run(["redis-cli", "-e", "-p", str(port)], input=text, text=True, check=True, stdout=subprocess.DEVNULL)


def expected(cluster: str, reads: list[Command], port: int = PORT, db: int = 0) -> str:
    """The lines of an expected file, with the replies that the reads get now."""
    return "".join(json.dumps([cluster, db, read, call(*read, port=port, db=db)]) + "\n" for read in reads)
