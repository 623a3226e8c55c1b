"""Keys of every type and encoding, and a description of them that is equal on Redis, Valkey and Kvorum."""

import random
from typing import Any

import redis

# The first of January 2200, in milliseconds.
LATE = 7_258_118_400_000
LIBRARY = "#!lua name=shop\nredis.register_function('price', function() return 42 end)"
# Small limits give large encodings to small values. The policy makes a server store idle times.
SETTINGS = [
    *("--hash-max-listpack-entries", "8", "--zset-max-listpack-entries", "8", "--set-max-intset-entries", "8"),
    *("--list-max-listpack-size", "8", "--list-compress-depth", "1", "--stream-node-max-entries", "4"),
    *("--maxmemory-policy", "allkeys-lru"),
]
IDLE_SECONDS = 100_000


def send(client: redis.Redis, *commands: str) -> None:
    for command in commands:
        client.execute_command(*command.split())


def fill(client: redis.Redis, has_field_deadlines: bool) -> None:
    """The keys of a snapshot."""
    noise = random.Random(1).randbytes
    many = " ".join(f"{n} member-{n}" for n in range(40))
    client.set("string:binary", noise(300))
    client.set("string:compressed", "abc" * 200)
    client.set("string:empty", "")
    client.set("key:" + "compressed" * 10, "a")
    client.set(b"key:\xff\x00\r\n", "b")
    client.set("", "the empty key")
    send(client, "SET 12345 a-number-as-key", "SET string:8 -7", "SET string:16 30000", "SET string:32 -2000000000")
    send(client, "SET string:64 9000000000000000000", f"SET string:deadline a PXAT {LATE}", "SETBIT bitmap 100 1")
    send(client, "PFADD hyperloglog a b c", "GEOADD places 13.4 52.5 berlin 2.35 48.85 paris")
    send(client, "RPUSH list:small a 1 -70000", f"RPUSH list:nodes {many}", "DEBUG QUICKLIST-PACKED-THRESHOLD 100")
    client.rpush("list:plain", *"abcdefghij", noise(200), "z")
    send(client, "SADD set:16 1 2 3", "SADD set:64 1 9000000000", "SADD set:small a b 1", f"SADD set:table {many}")
    client.sadd("set:table", noise(80))
    send(client, "HSET hash:small a 1 b two", f"HSET hash:table {many}", f"PEXPIREAT hash:small {LATE + 1}")
    send(client, "ZADD zset:small 1 a 2.5 b -inf c", f"ZADD zset:skiplist {many} inf top -0.25 low")
    for n in range(1, 11):
        send(client, f"XADD stream {n}-1 field {n}" + " more x" * (n % 2))
    send(client, "XDEL stream 5-1", "XGROUP CREATE stream workers 0", "XGROUP CREATE stream late $")
    send(client, "XREADGROUP GROUP workers ada COUNT 3 STREAMS stream >", "XACK stream workers 1-1")
    send(client, "XGROUP CREATECONSUMER stream workers idle", "XGROUP CREATE stream:empty g $ MKSTREAM")
    client.execute_command("FUNCTION", "LOAD", LIBRARY)
    if has_field_deadlines:
        send(client, "HSET fields:small a 1 b 2 c 3", f"HPEXPIREAT fields:small {LATE + 2} FIELDS 2 a c")
        send(client, f"HSET fields:table {many}", f"HPEXPIREAT fields:table {LATE + 3} FIELDS 1 7")
        send(client, f"HPEXPIREAT fields:table {LATE + 70_000} FIELDS 1 9")
    client.restore("idle", 0, client.dump("string:16"), idletime=IDLE_SECONDS)


def change(client: redis.Redis, has_field_deadlines: bool) -> None:
    """The commands behind a snapshot. A target with several shards can take all of them."""
    send(client, "INCR counter", "INCRBY counter 41", "INCRBYFLOAT float 1.5", "APPEND string:deadline bc")
    send(client, "MSET a 1 b 2 c 3 d 4", "DEL a b", "UNLINK c string:8", "MSETNX e 5 f 6", "RPUSH {tag}1 a b c")
    send(client, "LMOVE {tag}1 {tag}2 LEFT LEFT", "RENAME {tag}2 {tag}3", "SPOP set:16", "ZINCRBY zset:small 2 a")
    send(client, "XADD stream MAXLEN 20 11-1 field 11", "XREADGROUP GROUP workers bob COUNT 1 STREAMS stream >")
    send(client, f"PEXPIREAT counter {LATE + 4}", "HINCRBY hash:small a 2", "PFADD hyperloglog d", "PUBLISH news x")
    client.pipeline(transaction=True).incr("left").decr("right").execute()
    client.eval("redis.call('INCR', 'left') redis.call('SADD', 'by-script', 'x')", 0)
    client.execute_command("FUNCTION", "LOAD", LIBRARY.replace("shop", "old").replace("price", "gone"))
    send(client, "FUNCTION DELETE old")
    if has_field_deadlines:
        send(client, f"HPEXPIREAT fields:small {LATE + 5} FIELDS 1 b", "HPERSIST fields:small FIELDS 1 a")
        send(client, f"HSETEX fields:table PXAT {LATE + 6} FIELDS 1 new value")


def describe(clients: list[redis.Redis]) -> dict[str, str]:
    """For each key of these servers: its digest with its deadline, and the parts that a digest leaves out."""
    found = {}
    for client in clients:
        ask: Any = client.execute_command
        for key in ask("KEYS", "*"):
            parts = [ask("DEBUG", "DIGEST-VALUE", key)[0], ask("PEXPIRETIME", key)]
            if key.startswith(b"fields:"):
                # Redis and Valkey have different digests for these.
                fields = sorted(ask("HKEYS", key))
                parts[0] = ask("HMGET", key, *fields)
                parts += [fields, ask("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)]
            if ask("TYPE", key) == b"stream":
                for group in ask("XINFO", "GROUPS", key):
                    parts += [group[:8], ask("XPENDING", key, group[1])]
            found[repr(key)] = repr(parts)
    return dict(sorted(found.items()))
