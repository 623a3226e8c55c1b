"""Keeps sessions, counters and a cache in one cluster, and fills it with cache entries.

    kvorum dev
    shared_cluster.py --url redis://127.0.0.1:6379

It changes the cluster's memory settings, so run it only against a playground. It fails if a session or a counter is lost.
"""

import argparse
import sys

import redis

CACHE, SESSIONS, COUNTERS = 0, 1, 2
USERS = 300
# With these entries, the cache gets several times the memory that it may keep.
ENTRIES = 10_000
ENTITY = "x" * 2000
BATCH = 100


def configure(client: redis.Redis) -> None:
    client.config_set(
        "database-maxmemory-policy", f"{CACHE}=allkeys-lfu,{SESSIONS}=noeviction,{COUNTERS}=noeviction",
        # A bug that leaks sessions must not take all memory from the counters and the cache.
        "database-maxmemory", f"{SESSIONS}=1mb",
        "maxmemory", "2mb",
    )


def visit(sessions: redis.Redis, counters: redis.Redis, user: int) -> None:
    sessions.set(f"session:{user}", f"cart of user {user}", ex=1200)
    counters.incr(f"visits:{user}")


def load_entities(cache: redis.Redis, first: int) -> None:
    pipeline = cache.pipeline(transaction=False)
    for entity in range(first, first + BATCH):
        pipeline.set(f"product:{entity}", ENTITY, ex=300)
    pipeline.execute()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--url", default="redis://127.0.0.1:6379", help="a proxy or an endpoint, without a database")
    url: str = parser.parse_args().url
    cache, sessions, counters = (redis.Redis.from_url(url, db=db) for db in (CACHE, SESSIONS, COUNTERS))
    configure(cache)

    for user in range(USERS // 2):
        visit(sessions, counters, user)
    for first in range(0, ENTRIES, BATCH):
        load_entities(cache, first)
    # The cluster is full now, so these users displace cache entries.
    for user in range(USERS // 2, USERS):
        visit(sessions, counters, user)

    sessions_left = sessions.exists(*(f"session:{user}" for user in range(USERS)))
    counters_left = counters.exists(*(f"visits:{user}" for user in range(USERS)))
    print(f"cache entries: {cache.dbsize()} of {ENTRIES}")
    print(f"sessions: {sessions_left} of {USERS}, counters: {counters_left} of {USERS}")
    return 0 if sessions_left == counters_left == USERS else 1


if __name__ == "__main__":
    sys.exit(main())
