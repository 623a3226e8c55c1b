"""Libraries that work on top of redis-py, all at the same time, while leaders come and go: `libraries.py sentinel|cluster HOST:PORT...`.

Each library has two threads. They repeat a round, in which the library must keep its promise: a lock has one owner, a limit lets no more
through than it says, a transaction is seen as a whole. Errors of the connection end a round, and are counted.

For each line on standard input, every library must finish three more rounds. Then the program prints the errors since the last line. It
ends when standard input does.
"""

import collections
import functools
import itertools
import logging
import random
import sys
import threading
import time

import django.conf
import django.core.cache
import limits
import limits.storage
import limits.strategies
import pottery
import redis
import redis_lock
from redis.backoff import ExponentialWithJitterBackoff, NoBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.exceptions import RedisClusterException, RedisError
from redis.retry import Retry
from redis.sentinel import Sentinel
from waiting import wait

MASTER = "mymaster"
THREADS = 2
ROUNDS = 3
PACE = 0.01
# Seconds until a lock ends by itself, and that a thread keeps it.
LOCK_ENDS = 3
INSIDE = 0.02
# What docs/develop/python.md recommends.
NEVER = Retry(NoBackoff(), 0)
TIMEOUTS = {"socket_timeout": 2, "socket_connect_timeout": 1}
OF_SENTINELS = {"socket_timeout": 1, "socket_connect_timeout": 1, "retry": NEVER}

ERRORS = (RedisError, RedisClusterException, OSError, pottery.exceptions.PrimitiveError, redis_lock.NotAcquired)
stopped = threading.Event()
limit_names = itertools.count()


class Owner:
    """Who holds a lock, according to the threads that use it."""

    def __init__(self):
        self.until = 0

    def work(self, asked):
        """Called with the lock, which was asked for at this time."""
        now = time.monotonic()
        assert now >= self.until, "two threads hold one lock"
        self.until = asked + LOCK_ENDS
        time.sleep(INSIDE)
        if self.until == asked + LOCK_ENDS:
            self.until = 0


def lock_of_redis_py(client, owner):
    asked = time.monotonic()
    lock = client.lock("lock:redis-py", timeout=LOCK_ENDS, sleep=PACE)
    with lock:
        owner.work(asked)


def lock_of_python_redis_lock(client, owner):
    asked = time.monotonic()
    lock = redis_lock.Lock(client, "python-redis-lock", expire=LOCK_ENDS)
    if lock.acquire(blocking=False):
        owner.work(asked)
        lock.release()


def redlock_of_pottery(client, owner):
    asked = time.monotonic()
    lock = pottery.Redlock(key="pottery", masters={client}, auto_release_time=LOCK_ENDS, raise_on_redis_errors=True)
    if lock.acquire(blocking=False):
        owner.work(asked)
        lock.release()


def transactions(client, _):
    """Pipelines of redis-py are transactions: unless told otherwise, or, on a cluster, when told so."""
    number = time.monotonic_ns()
    keys = [f"{{pipeline}}:{n}" for n in range(5)]
    with client.pipeline(transaction=True) as pipeline:
        for key in keys:
            pipeline.set(key, number)
        pipeline.execute()
    with client.pipeline(transaction=True) as pipeline:
        for key in keys:
            pipeline.get(key)
        values = pipeline.execute()
    assert len(set(values)) == 1, f"half of a transaction: {values}"


def limits_by(strategy, storage):
    """Ten of twelve may pass. Where it is unknown whether one was counted, it may have been."""
    limiter, limit = strategy(storage), limits.parse("10/hour")

    def ask(name):
        try:
            return limiter.hit(limit, name)
        except ERRORS:
            return None

    def round(*_):
        name = str(next(limit_names))
        answers = [ask(name) for _ in range(12)]
        passed, unknown = answers.count(True), answers.count(None)
        assert 10 - unknown <= passed <= 10, f"{strategy.__name__} let {passed} of 10 pass; {unknown} failed"
        if unknown:
            raise redis.ConnectionError(f"{unknown} of 12 failed")

    return round


def cache_of_django(*_):
    cache = django.core.cache.cache
    number = time.monotonic_ns()
    values = {f"page:{threading.get_ident()}:{n}": [number, n] for n in range(10)}
    assert cache.set_many(values, timeout=60) == []
    assert cache.get_many(values) == values
    counter = f"counter:{number}"
    assert cache.add(counter, 1) and cache.incr(counter) == 2


def by_sentinel(addresses):
    sentinel = Sentinel(addresses, sentinel_kwargs=OF_SENTINELS, retry=NEVER, **TIMEOUTS)
    url = "redis+sentinel://" + ",".join(f"{host}:{port}" for host, port in addresses) + f"/{MASTER}"
    # Counters are read on the master: replicas may lag behind.
    storage = limits.storage.storage_from_string(
        url, sentinel_kwargs=OF_SENTINELS, use_replicas=False, retry=NEVER, **TIMEOUTS
    )
    cache = {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": f"redis://{MASTER}",
        "OPTIONS": {
            "pool_class": "redis.sentinel.SentinelConnectionPool",
            "service_name": MASTER,
            "sentinel_manager": sentinel,
            "retry": NEVER,
            **TIMEOUTS,
        },
    }
    django.conf.settings.configure(CACHES={"default": cache})
    more = [lock_of_python_redis_lock, redlock_of_pottery, cache_of_django]
    return functools.partial(sentinel.master_for, MASTER), storage, more


def by_cluster(addresses):
    retry = Retry(ExponentialWithJitterBackoff(base=0.01, cap=0.1), 10)
    nodes = [ClusterNode(host, port) for host, port in addresses]
    url = "redis+cluster://" + ",".join(f"{host}:{port}" for host, port in addresses)
    # A limit must not be counted again by a retry.
    storage = limits.storage.storage_from_string(url, retry=NEVER, **TIMEOUTS)
    return lambda: RedisCluster(startup_nodes=nodes, retry=retry, **TIMEOUTS), storage, []


class Library:
    """The threads that use a library in the same way."""

    def __init__(self, round, connect):
        self.name = round.__name__ if hasattr(round, "__name__") else str(round)
        self.round, self.owner = round, Owner()
        self.rounds, self.errors, self.fault = collections.Counter(), collections.Counter(), None
        clients = [connect() for _ in range(THREADS)]
        self.threads = [threading.Thread(target=self.run, args=of, daemon=True) for of in enumerate(clients)]
        for thread in self.threads:
            thread.start()

    def run(self, number, client):
        while not stopped.is_set():
            try:
                self.round(client, self.owner)
                self.rounds[number] += 1
            except ERRORS as error:
                # The first word of an error of the server says which one it is.
                word = str(error).split(" ")[0] if type(error) is redis.ResponseError else type(error).__name__
                self.errors[word] += 1
            except BaseException as error:
                self.fault = error
                raise
            time.sleep(PACE)


def main(kind, *addresses):
    # For the jitter and the choice of nodes in redis-py.
    random.seed(1)
    # It warns of each lock that another thread has.
    logging.getLogger("redis_lock").setLevel(logging.ERROR)
    addresses = [(host, int(port)) for host, port in (address.rsplit(":", 1) for address in addresses)]
    connect, storage, more = {"sentinel": by_sentinel, "cluster": by_cluster}[kind](addresses)
    strategies = [limits.strategies.FixedWindowRateLimiter, limits.strategies.MovingWindowRateLimiter]
    rounds = [lock_of_redis_py, transactions, *more]
    for strategy in strategies:
        rounds.append(limits_by(strategy, storage))
        rounds[-1].__name__ = f"limits_{strategy.__name__}"
    libraries = [Library(round, connect) for round in rounds]

    for line in itertools.chain(["start"], sys.stdin):
        before = {library: library.rounds.copy() for library in libraries}
        began = time.monotonic()

        def is_done(library, before=before):
            return library.fault or all(library.rounds[n] >= before[library][n] + ROUNDS for n in range(THREADS))

        for library in libraries:
            wait(f"{library.name} after {line.strip()}", functools.partial(is_done, library))
            assert not library.fault, f"{library.name}: {library.fault}"
        errors = [f"{library.name} {dict(library.errors)}" for library in libraries if library.errors]
        for library in libraries:
            library.errors.clear()
        print(f"{line.strip()}: {time.monotonic() - began:.1f} s; errors: {', '.join(errors) or 'none'}", flush=True)
    stopped.set()
    for library in libraries:
        for thread in library.threads:
            thread.join()
        assert not library.fault, library.fault
    print(", ".join(f"{library.name} {library.rounds.total()}" for library in libraries) + " rounds: ok", flush=True)


main(*sys.argv[1:])
