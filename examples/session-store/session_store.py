"""A web farm that keeps its sessions in Kvorum as ASP.NET's Redis session provider does. docs/develop/sessions.md explains it.

    session_store.py --sentinels 127.0.0.1:26379,127.0.0.1:26380,127.0.0.1:26381    # kvorum dev --mode standalone
    session_store.py --cluster 127.0.0.1:7100,127.0.0.1:7200,127.0.0.1:7300         # kvorum dev
    session_store.py --server 127.0.0.1:6379                                        # a single server, also a Redis

Many web workers serve requests for a few sessions. A request that changes its session locks it, so that no other request can change it
meanwhile. Kill, stop or transfer the leader while this runs. It ends with Ctrl-C or SIGTERM, or after `--seconds`, and fails if two requests had the
same session at once, or if a saved change is missing.
"""

import argparse
import collections
import hashlib
import json
import random
import signal
import sys
import threading
import time

import redis
from redis.backoff import ExponentialWithJitterBackoff, NoBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.exceptions import NoScriptError, RedisClusterException, RedisError
from redis.retry import Retry
from redis.sentinel import Sentinel

TIMEOUTS = {"socket_timeout": 2, "socket_connect_timeout": 1}
ERRORS = (RedisError, RedisClusterException, OSError)
# Seconds between two attempts to lock a session: the pace of ASP.NET.
POLL = 0.5
# Seconds that the provider repeats a failed command (`retryTimeoutInMilliseconds`).
RETRY = 5
# Seconds until an unused session is forgotten.
SESSION_TIMEOUT = 1200


class Layout:
    """The keys and the scripts of a generation of the provider.

    The scripts are ours. Their keys, arguments, commands and replies are those of the provider.
    """

    def __init__(self, data, lock, timeout, read, read_timeout, write_timeout, save):
        self.suffixes = lock, data, timeout
        touch = f"""
            local timeout = {read_timeout}
            if timeout then
                redis.call('EXPIRE', KEYS[2], timeout)
                redis.call('EXPIRE', KEYS[3], timeout)
            end"""
        set_timeout = f"""
            redis.call('EXPIRE', KEYS[2], ARGV[2])
            {write_timeout}
            redis.call('EXPIRE', KEYS[3], ARGV[2])"""
        self.take = f"""
            local taken = redis.call('SETNX', KEYS[1], ARGV[1]) == 1
            if taken then redis.call('EXPIRE', KEYS[1], ARGV[2]) end
            local owner = redis.call('GET', KEYS[1])
            local data = ''
            if owner == ARGV[1] then data = {read} end{touch}
            return {{owner, data, timeout or '-1', not taken}}"""
        self.read = f"""
            local owner, data = redis.call('GET', KEYS[1]) or '', ''
            if owner == '' then data = {read} end{touch}
            return {{owner, data, timeout or '-1'}}"""
        self.save = f"""
            if ARGV[1] ~= '' and redis.call('GET', KEYS[1]) ~= ARGV[1] then return 1 end
            {save}{set_timeout}
            redis.call('DEL', KEYS[1])"""
        self.release = f"""
            if redis.call('GET', KEYS[1]) == ARGV[1] then redis.call('DEL', KEYS[1]) end{touch}
            return 1"""
        self.remove = """
            if ARGV[1] ~= '' and redis.call('GET', KEYS[1]) ~= ARGV[1] then return 1 end
            redis.call('DEL', KEYS[2])
            redis.call('DEL', KEYS[3])
            redis.call('DEL', KEYS[1])"""


# Since version 5, a session is one string.
STRINGS = Layout(
    data="SessionStateItemCollection",
    lock="WriteLock",
    timeout="SessionTimeout",
    read="redis.call('GET', KEYS[2])",
    read_timeout="redis.call('GET', KEYS[3])",
    write_timeout="redis.call('SET', KEYS[3], ARGV[2])",
    save="if tonumber(ARGV[6]) ~= 0 then redis.call('SET', KEYS[2], ARGV[10]) end",
)
# Before, it was a hash with a field for each item.
HASHES = Layout(
    data="Data",
    lock="Write_Lock",
    timeout="Internal",
    read="redis.call('HGETALL', KEYS[2])",
    read_timeout="redis.call('HGET', KEYS[3], 'SessionTimeout')",
    write_timeout="redis.call('HMSET', KEYS[3], 'SessionTimeout', ARGV[2])",
    save="""if tonumber(ARGV[3]) ~= 0 then redis.call('HDEL', KEYS[2], unpack(ARGV, ARGV[4], ARGV[5])) end
            if tonumber(ARGV[6]) ~= 0 then redis.call('HMSET', KEYS[2], unpack(ARGV, ARGV[7], ARGV[8])) end""",
)


def ticks():
    """The time as .NET counts it: the provider uses it as the name of a lock's owner."""
    return 621_355_968_000_000_000 + time.time_ns() // 100


def age(owner):
    return (ticks() - int(owner)) / 1e7


class Session:
    """A session, and what this program knows about it."""

    def __init__(self, name, layout):
        self.name, self.layout = name, layout
        self.keys = [f"{{/_{name}}}_{suffix}" for suffix in layout.suffixes]
        self.mutex = threading.Lock()
        # The numbers of visits that may be stored. After a lost reply there are two.
        self.visits = {0}
        # Counts the locks that were granted, and when the last one ends if it is still held.
        self.locks, self.held_until = 0, 0


class Farm:
    def __init__(self, client, sessions, execution_timeout, follower):
        self.follower = follower
        self.client, self.execution_timeout = client, execution_timeout
        self.sessions = sessions
        self.stopped = threading.Event()
        self.counts, self.longest, self.fault = collections.Counter(), 0, None

    def run(self, script, session, *arguments):
        """Runs a script as StackExchange.Redis does, by its digest and in full if the server does not know it.

        After an error it repeats the command as the provider does. Returns the reply, and whether the command was sent more than once.
        """
        began, pause, again = time.monotonic(), 0.02, False
        while True:
            try:
                arguments_with_keys = [len(session.keys), *session.keys, *arguments]
                try:
                    digest = hashlib.sha1(script.encode()).hexdigest()
                    return self.client.evalsha(digest, *arguments_with_keys), again
                except NoScriptError:
                    self.counts["scripts sent in full"] += 1
                    return self.client.eval(script, *arguments_with_keys), again
            except ERRORS as error:
                self.counts[f"retries after {type(error).__name__}"] += 1
                if time.monotonic() > began + RETRY:
                    raise
            time.sleep(pause)
            pause, again = 1, True

    def save_on_follower(self, session, owner, arguments):
        """StackExchange.Redis sends scripts to any server while it knows no primary. Returns whether that stored the session."""
        try:
            reply = self.follower.eval(session.layout.save, len(session.keys), *session.keys, owner, *arguments)
        except ERRORS:
            self.counts["saves rejected by a follower"] += 1
            return False
        assert reply is None or age(owner) > 0.9 * self.execution_timeout, f"{session.name}: a follower dropped a save"
        return reply is None

    def take(self, session):
        """Locks a session. Returns the owner, the number of the lock, and the visits."""
        while True:
            owner, now = ticks(), time.monotonic()
            (holder, data, _, is_locked), _ = self.run(session.layout.take, session, owner, self.execution_timeout)
            if not is_locked:
                break
            self.counts["lock waits"] += 1
            if age(holder) > self.execution_timeout:
                self.run(session.layout.release, session, holder, SESSION_TIMEOUT)
            else:
                time.sleep(POLL)
        visits = self.visits_of(session, data)
        with session.mutex:
            assert time.monotonic() >= session.held_until, f"{session.name}: locked by two requests"
            assert visits in session.visits, f"{session.name}: {visits} visits, not {session.visits}"
            session.locks += 1
            session.held_until, session.visits = now + self.execution_timeout, {visits}
            return owner, session.locks, visits

    @staticmethod
    def visits_of(session, data):
        if not data:
            return 0
        if session.layout is HASHES:
            data = {name.decode(): json.loads(item) for name, item in zip(data[::2], data[1::2])}
        else:
            data = json.loads(data)
        # Every second visit puts an item into the session, and the next one removes it.
        assert ("basket" in data) == (data["visits"] % 2 == 1), f"{session.name}: partial update: {data}"
        return data["visits"]

    def change(self, session):
        """A request that changes its session."""
        owner, lock, visits = self.take(session)
        time.sleep(random.uniform(0, 0.01))
        items = {"visits": visits + 1}
        if items["visits"] % 2:
            items["basket"] = "tea"
        removed = [] if "basket" in items else ["basket"]
        if session.layout is HASHES:
            new = [part for name, item in items.items() for part in (name, json.dumps(item))]
        else:
            removed, new = [], ["SessionState", json.dumps(items)]
        # The positions of the removed and of the new items among the arguments, which Lua counts from 1.
        first, last = 9 + len(removed), 8 + len(removed) + len(new)
        positions = [len(removed), 9, first - 1, len(new), first, last]
        with session.mutex:
            if session.locks == lock:
                session.held_until, session.visits = 0, {visits, visits + 1}
        arguments = [SESSION_TIMEOUT, *positions, *removed, *new]
        if self.follower and lock % 4 == 0 and self.save_on_follower(session, owner, arguments):
            reply, again = None, False
        else:
            reply, again = self.run(session.layout.save, session, owner, *arguments)
        with session.mutex:
            if reply is None and session.locks == lock:
                session.visits = {visits + 1}
        if reply is not None and not again:
            self.counts["requests timed out"] += 1

    def look(self, session):
        """A request that only reads its session, and does not lock it."""
        with session.mutex:
            least = min(session.visits)
        (owner, data, _), _ = self.run(session.layout.read, session)
        if not owner:
            visits = self.visits_of(session, data)
            assert visits >= least, f"{session.name}: {visits} visits, after {least}"

    def leave(self, session):
        """A request that locks its session, and changes nothing."""
        owner, lock, _ = self.take(session)
        with session.mutex:
            if session.locks == lock:
                session.held_until = 0
        self.run(session.layout.release, session, owner, SESSION_TIMEOUT)

    def work(self):
        while not self.stopped.is_set():
            began = time.monotonic()
            request = random.choices([self.change, self.look, self.leave], [6, 3, 1])[0]
            try:
                request(random.choice(self.sessions))
                self.counts["requests"] += 1
            except ERRORS:
                self.counts["requests failed"] += 1
            except BaseException as error:
                self.fault = error
                raise
            self.longest = max(self.longest, time.monotonic() - began)

    def end(self):
        """Logs all users out, and checks that nothing is left of their sessions."""
        for session in self.sessions:
            owner, _, _ = self.take(session)
            self.run(session.layout.remove, session, owner)
            assert not any(self.client.exists(key) for key in session.keys), f"{session.name} was not deleted"


def connect(arguments, to_follower=False):
    def split(addresses):
        return [(host, int(port)) for host, port in (address.rsplit(":", 1) for address in addresses.split(","))]

    if arguments.cluster:
        nodes = [ClusterNode(*address) for address in split(arguments.cluster)]
        retry = Retry(ExponentialWithJitterBackoff(base=0.01, cap=0.1), 10)
        return RedisCluster(startup_nodes=nodes, retry=retry, **TIMEOUTS)
    never = Retry(NoBackoff(), 0)
    if arguments.server:
        [(host, port)] = split(arguments.server)
        return redis.Redis(host, port, retry=never, **TIMEOUTS)
    quick = {"socket_timeout": 1, "socket_connect_timeout": 1, "retry": never}
    sentinel = Sentinel(split(arguments.sentinels), sentinel_kwargs=quick)
    client_for = sentinel.slave_for if to_follower else sentinel.master_for
    return client_for(arguments.master, retry=never, **TIMEOUTS)


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    servers = parser.add_mutually_exclusive_group(required=True)
    servers.add_argument("--sentinels", help="HOST:PORT,… of the Sentinel ports")
    servers.add_argument("--cluster", help="HOST:PORT,… of nodes")
    servers.add_argument("--server", help="HOST:PORT of a single server")
    parser.add_argument("--master", default="mymaster")
    parser.add_argument("--misroute", action="store_true", help="with --sentinels: send some saves to a follower first")
    parser.add_argument("--workers", type=int, default=16)
    parser.add_argument("--sessions", type=int, default=12)
    parser.add_argument("--seconds", type=float, default=3600)
    parser.add_argument("--execution-timeout", type=int, default=3, help="request timeout in seconds")
    arguments = parser.parse_args()
    if arguments.misroute and not arguments.sentinels:
        parser.error("--misroute requires --sentinels")
    # Service managers end a program with SIGTERM.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    tag = f"{time.time_ns():x}"
    sessions = [Session(f"{tag}-{n}", [STRINGS, HASHES][n % 2]) for n in range(arguments.sessions)]
    follower = connect(arguments, to_follower=True) if arguments.misroute else None
    farm = Farm(connect(arguments), sessions, arguments.execution_timeout, follower)
    workers = [threading.Thread(target=farm.work, daemon=True) for _ in range(arguments.workers)]
    for worker in workers:
        worker.start()
    began, before = time.monotonic(), 0
    try:
        while time.monotonic() < began + arguments.seconds and not farm.fault:
            time.sleep(1)
            served, longest, farm.longest = farm.counts["requests"], farm.longest, 0
            print(f"{time.monotonic() - began:4.0f} s: {served - before} requests, the slowest took {longest:.2f} s", flush=True)
            before = served
    except KeyboardInterrupt:
        pass
    farm.stopped.set()
    for worker in workers:
        worker.join()
    if not farm.fault:
        farm.end()
    print(", ".join(f"{count} {what}" for what, count in farm.counts.items()))
    if farm.fault:
        sys.exit(f"check failed: {farm.fault}")
    print("no lock violations, no lost updates: ok")


main()
