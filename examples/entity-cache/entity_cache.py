"""Many workers read entities through a cache in front of a slow database.

    kvorum dev --mode standalone --maxmemory 2mb --maxmemory-policy allkeys-lfu
    entity_cache.py --url redis://127.0.0.1:6379

Entities are JSON documents, so a worker fetches only the fields that it needs. On Redis, this requires the JSON module.

A worker that misses takes a short lock, so that only one of them asks the database for an entity; the others wait for its result. When the
cache is unavailable, workers fall back to the database. Stop it with Ctrl-C or SIGTERM; it fails if it read a stale or wrong entity.
"""

import argparse
import collections
import json
import random
import signal
import sys
import threading
import time
import uuid
from typing import Any

import redis

ENTITIES = 100_000
TTL_SECONDS = 300
# Longer than the database takes, and so short that a worker that dies delays the others only a little.
LOCK_MS = 1000
DATABASE_SECONDS = 0.02

# Stores an entity only while the lock is still ours. A writer deletes the lock together with the entity, so no old value can come back.
STORE = """
if redis.call('GET', KEYS[2]) ~= ARGV[1] then return 0 end
redis.call('JSON.SET', KEYS[1], '$', ARGV[2])
redis.call('EXPIRE', KEYS[1], ARGV[3])
return redis.call('DEL', KEYS[2])"""


class Database:
    """Stands for the system of record."""

    def __init__(self) -> None:
        self.versions: collections.Counter[int] = collections.Counter()
        self.lock = threading.Lock()

    def load(self, number: int) -> dict[str, Any]:
        entity = {"id": number, "version": self.versions[number], "text": "x" * 200}
        time.sleep(DATABASE_SECONDS)
        return entity

    def update(self, number: int) -> int:
        with self.lock:
            self.versions[number] += 1
            return self.versions[number]


class Entities:
    """Cache-aside."""

    def __init__(self, cache: redis.Redis, database: Database) -> None:
        self.cache, self.database = cache, database
        self.documents = cache.json()
        self.store = cache.register_script(STORE)

    @staticmethod
    def keys(number: int) -> list[str]:
        """The entity and its lock. The braces keep both in one slot of a cluster."""
        return [f"entity:{{{number}}}", f"entity:{{{number}}}:lock"]

    def get(self, number: int, fields: list[str]) -> tuple[list[Any], str]:
        """Returns some fields of an entity, and where they came from."""
        # A JSONPath such as $["id","version"].
        path = "$" + json.dumps(fields, separators=(",", ":"))
        key, lock = self.keys(number)
        token, source = uuid.uuid4().hex, "hits"
        try:
            while not isinstance(values := self.documents.get(key, path), list):
                if self.cache.set(lock, token, nx=True, px=LOCK_MS):
                    entity = self.database.load(number)
                    # Entities that were loaded together do not expire together.
                    self.store([key, lock], [token, json.dumps(entity), random.randint(TTL_SECONDS * 9 // 10, TTL_SECONDS)])
                    return [entity[field] for field in fields], "loads"
                source = "waits"
                time.sleep(DATABASE_SECONDS / 2)
            return values, source
        except redis.RedisError:
            entity = self.database.load(number)
            return [entity[field] for field in fields], "cache errors"

    def update(self, number: int) -> int:
        """Changes an entity, and returns its version. DEL may be repeated, so it is, until it is acknowledged."""
        version = self.database.update(number)
        while True:
            try:
                self.cache.delete(*self.keys(number))
                return version
            except redis.RedisError:
                time.sleep(0.05)


def work(entities: Entities, counts: collections.Counter[str], stopped: threading.Event) -> None:
    written: dict[int, int] = {}
    while not stopped.wait(0.001):
        # Small numbers are popular.
        number = int(ENTITIES ** random.random())
        if random.random() < 0.01:
            written[number] = entities.update(number)
        (found, version), source = entities.get(number, ["id", "version"])
        counts[source if found == number and version >= written.get(number, 0) else "wrong"] += 1


def main() -> int:
    parser = argparse.ArgumentParser(description="Reads entities through a cache.")
    parser.add_argument("--url", default="redis://127.0.0.1:6379")
    parser.add_argument("--workers", type=int, default=20)
    options = parser.parse_args()
    entities = Entities(redis.Redis.from_url(options.url, socket_timeout=2, socket_connect_timeout=1), Database())
    stopped = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopped.set())
    counters = [collections.Counter(dict.fromkeys(("hits", "loads", "waits", "cache errors", "wrong"), 0)) for _ in range(options.workers)]
    workers = [threading.Thread(target=work, args=(entities, counts, stopped)) for counts in counters]
    for worker in workers:
        worker.start()
    before: collections.Counter[str] = collections.Counter()
    began = time.monotonic()
    while not stopped.wait(1):
        total = sum(counters, collections.Counter[str]())
        recent, before = total - before, total
        kinds = ", ".join(f"{count} {kind}" for kind, count in recent.most_common())
        print(f"{time.monotonic() - began:4.0f} s: {recent.total()} requests: {kinds}", flush=True)
    for worker in workers:
        worker.join()
    total = sum(counters, collections.Counter[str]())
    print(f"{total.total()} requests, {total['hits']} hits, {total['wrong']} wrong")
    return 1 if total["wrong"] else 0


if __name__ == "__main__":
    sys.exit(main())
