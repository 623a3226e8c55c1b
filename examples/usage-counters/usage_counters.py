"""Counts page views exactly once, even across failovers.

    usage_counters.py 127.0.0.1:7100,127.0.0.1:7200,127.0.0.1:7300    # nodes of a cluster: kvorum dev

There are two ways to find the most used pages:

- a counter for each page (INCR), which SCAN finds on all shards, and a sort in the application;
- one sorted set (ZINCRBY), which Kvorum keeps in order (ZREVRANGE). It answers at once, however many pages there are.

INCR and ZINCRBY alone count twice when they are repeated after a lost reply, and miss one when they are not. So each writer numbers what it
counts, and a script skips the numbers that it has seen. Such a command can be repeated after every error.

It ends with Ctrl-C or SIGTERM, or after `--seconds`, and fails if a count is wrong.
"""

import argparse
import collections
import random
import signal
import sys
import threading
import time
import uuid

from redis.backoff import ExponentialWithJitterBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.exceptions import RedisClusterException, RedisError
from redis.retry import Retry

ERRORS = (RedisError, RedisClusterException, OSError)
PAGES = 50
TOP = 5
RANKING = "{ranking}"

# KEYS: the counter, and the last number of this writer. ARGV: the number, and the page.
# A writer sends a number until it is acknowledged, and only then the next one.
ONCE = """
if tonumber(redis.call('GET', KEYS[2]) or 0) >= tonumber(ARGV[1]) then return 0 end
redis.call('SET', KEYS[2], ARGV[1], 'EX', 86400)
%s
return 1"""
COUNT = ONCE % "redis.call('INCR', KEYS[1])"
RANK = ONCE % "redis.call('ZINCRBY', KEYS[1], 1, ARGV[2])"


class Writer(threading.Thread):
    """Counts one page after the other."""

    def __init__(self, cluster, day, stopped):
        super().__init__(daemon=True)
        self.name = uuid.uuid4().hex
        self.count, self.rank = cluster.register_script(COUNT), cluster.register_script(RANK)
        self.day, self.stopped = day, stopped
        self.counted, self.errors, self.number = collections.Counter(), collections.Counter(), 0

    def run(self):
        while not self.stopped.is_set():
            # Some pages are used more than others.
            page = f"page-{int(random.paretovariate(1)) % PAGES}"
            self.number += 1
            # The braces put a counter and the numbers of its writers into one slot.
            counter = f"usage:{self.day}:{{{page}}}"
            self.send(self.count, [counter, f"writer:{self.name}:{{{page}}}"], page)
            self.send(self.rank, [f"{RANKING}:{self.day}", f"{RANKING}:writer:{self.name}"], page)
            self.counted[page] += 1

    def send(self, script, keys, page):
        while True:
            try:
                return script(keys=keys, args=[self.number, page])
            except ERRORS as error:
                self.errors[type(error).__name__] += 1
                time.sleep(0.05)


def by_scan(cluster, day):
    """The most used pages, from the counters of all shards."""
    keys = list(set(cluster.scan_iter(match=f"usage:{day}:*", count=1000)))
    counts = {key.decode().split("{")[1][:-1]: int(count) for key, count in zip(keys, cluster.mget_nonatomic(keys))}
    return sorted(counts.items(), key=lambda item: -item[1])


def by_rank(cluster, day, last=-1):
    """The most used pages, from the sorted set."""
    ranking = cluster.zrevrange(f"{RANKING}:{day}", 0, last, withscores=True)
    return [(page.decode(), int(count)) for page, count in ranking]


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("nodes", help="HOST:PORT,… of nodes of the cluster")
    parser.add_argument("--writers", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=3600)
    arguments = parser.parse_args()
    # Service managers end a program with SIGTERM.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    nodes = [ClusterNode(host, int(port)) for host, port in (a.rsplit(":", 1) for a in arguments.nodes.split(","))]
    retry = Retry(ExponentialWithJitterBackoff(base=0.01, cap=0.1), 10)
    cluster = RedisCluster(startup_nodes=nodes, retry=retry, socket_timeout=2, socket_connect_timeout=1)
    day, stopped = f"{time.time_ns():x}", threading.Event()
    writers = [Writer(cluster, day, stopped) for _ in range(arguments.writers)]
    for writer in writers:
        writer.start()
    began = time.monotonic()
    try:
        while time.monotonic() < began + arguments.seconds:
            time.sleep(1)
            try:
                top = ", ".join(f"{page} {count}" for page, count in by_rank(cluster, day, TOP - 1))
            except ERRORS as error:
                top = type(error).__name__
            print(f"{time.monotonic() - began:4.0f} s: {top}", flush=True)
    except KeyboardInterrupt:
        pass
    stopped.set()
    for writer in writers:
        writer.join()

    counted, errors = collections.Counter(), collections.Counter()
    for writer in writers:
        counted += writer.counted
        errors += writer.errors
    print(f"{counted.total()} views of {len(counted)} pages; application retries: {dict(errors) or 'none'}")
    if dict(by_scan(cluster, day)) != counted or dict(by_rank(cluster, day)) != counted:
        sys.exit(f"check failed: counted {counted}, SCAN finds {by_scan(cluster, day)}, ZREVRANGE {by_rank(cluster, day)}")
    print("the INCR and ZINCRBY totals match the expected counts: ok")


main()
