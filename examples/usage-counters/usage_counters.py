"""Counts page views exactly once, even across failovers.

    usage_counters.py 127.0.0.1:7100,127.0.0.1:7200,127.0.0.1:7300    # nodes of a cluster: kvorum dev

There are two ways to find the most used pages:

- a counter for each page (INCR), which SCAN finds on all shards, and a sort in the application;
- one sorted set (ZINCRBY), which Kvorum keeps in order (ZREVRANGE). It answers at once, however many pages there are.

INCR and ZINCRBY alone count twice when they are repeated after a lost reply, and miss one when they are not. So each writer numbers what it
counts, and a script skips the numbers that it has seen. Such a command can be repeated after every error.

Clicks on profiles show the approximate way, for items that are too many to store. A Bloom filter drops clicks that arrive twice, from any
writer, and a Top-K keeps the most used profiles in constant memory. No click counts twice, but the filter mistakes up to about one in
10,000 for a duplicate. On Redis, this requires the Bloom module.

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
PROFILES = 1_000_000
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

# KEYS: the Bloom filter and the Top-K. ARGV: the ID of the click, and the profile.
CLICK = f"""
if redis.call('EXISTS', KEYS[1]) == 0 then
    redis.call('BF.RESERVE', KEYS[1], '0.0001', 100000)
    redis.call('TOPK.RESERVE', KEYS[2], {TOP}, 1000, 5, '0.9')
end
if redis.call('BF.ADD', KEYS[1], ARGV[1]) == 0 then return 0 end
redis.call('TOPK.ADD', KEYS[2], ARGV[2])
return 1"""


def click_keys(day: str) -> list[str]:
    """The Bloom filter and the Top-K of a day, in one slot."""
    return [f"{{clicks}}:{day}:seen", f"{{clicks}}:{day}:profiles"]


class Writer(threading.Thread):
    """Counts one page after the other, and a click on each."""

    def __init__(self, cluster, day, stopped):
        super().__init__(daemon=True)
        self.name = uuid.uuid4().hex
        self.count, self.rank = cluster.register_script(COUNT), cluster.register_script(RANK)
        self.click = cluster.register_script(CLICK)
        self.clicked = collections.Counter()
        self.day, self.stopped = day, stopped
        self.counted, self.errors, self.number = collections.Counter(), collections.Counter(), 0

    def run(self):
        while not self.stopped.is_set():
            # Some pages are used more than others.
            page = f"page-{int(random.paretovariate(1)) % PAGES}"
            self.number += 1
            # The braces put a counter and the numbers of its writers into one slot.
            counter = f"usage:{self.day}:{{{page}}}"
            self.send(self.count, [counter, f"writer:{self.name}:{{{page}}}"], self.number, page)
            self.send(self.rank, [f"{RANKING}:{self.day}", f"{RANKING}:writer:{self.name}"], self.number, page)
            self.counted[page] += 1

            profile = f"profile-{int(random.paretovariate(0.5)) % PROFILES}"
            # One click in five arrives twice.
            for _ in range(2 if random.random() < 0.2 else 1):
                self.send(self.click, click_keys(self.day), f"{self.name}:{self.number}", profile)
            self.clicked[profile] += 1

    def send(self, script, keys, *args):
        while True:
            try:
                return script(keys=keys, args=args)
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


def check_clicks(cluster: RedisCluster, day: str, clicked: collections.Counter[str]) -> None:
    """Prints the most used profiles. Their counts may be slightly too low, but never too high."""
    seen, profiles = click_keys(day)
    unique = cluster.bf().card(seen)
    listed = cluster.topk().list(profiles, withcount=True) if unique else []
    top = dict(zip(listed[::2], listed[1::2], strict=True))
    print(f"{unique} of {clicked.total()} clicks counted; most used profiles: {top}")
    pairs = [(unique, clicked.total())] + [(count, clicked[profile]) for profile, count in top.items()]
    if len(top) < min(TOP, len(clicked)) or not all(0.99 * exact - 2 <= count <= exact for count, exact in pairs):
        sys.exit(f"check failed: the most clicked profiles are {clicked.most_common(TOP)}")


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
    check_clicks(cluster, day, sum((writer.clicked for writer in writers), collections.Counter()))
    print("the INCR and ZINCRBY totals match the expected counts: ok")


main()
