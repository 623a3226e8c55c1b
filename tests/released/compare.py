#!/usr/bin/env python3
"""Lets the program of ae6f4dd write data directories, converts them, and compares what clients read before and after.

  compare.py OLD_PROGRAM NEW_PROGRAM [--seed N] [--cases N] [--record ARCHIVE] [SCENARIO...]

The servers use the ports 22100 to 22699 on loopback.
"""
import argparse, json, os, random, socket, subprocess, tempfile, time

BASE = 22100
FAR_MS = 4102444800000


class Servers:
    """The servers of one cluster, and a client that follows redirects."""

    def __init__(self, folder, program):
        self.folder, self.program, self.running, self.links, self.port = folder, program, {}, {}, None

    def start(self, *numbers, **env):
        for n in numbers:
            os.makedirs(f"{self.folder}/server-{n}", exist_ok=True)
            config = f"{self.folder}/server-{n}/kvorum.toml"
            open(config, "w").write(f"base-port = {port(n)}\nsentinel-port = 0\n")
            log = open(f"{self.folder}.log", "a")
            command = [self.program, "server", "--config", config]
            self.running[n] = subprocess.Popen(command, stdout=log, stderr=log, env={**os.environ, **env})
            until(lambda: socket.create_connection(("127.0.0.1", port(n) + 98)))

    def stop(self, *numbers, kill=True):
        for n in numbers or list(self.running):
            server = self.running.pop(n)
            server.kill() if kill else server.terminate()
            server.wait()
        self.links, self.port = {}, None

    def admin(self, command, *args):
        at = [] if command == "create" else ["--server", peer(max(self.running) if command != "join" else min(self.running))]
        run = lambda: subprocess.run([self.program, "cluster", command, *at, *map(str, args)], capture_output=True, text=True)
        return until(lambda: (lambda done: done.returncode == 0 and (done.stdout or "done"))(run()))

    def create(self, count, *args):
        self.start(*range(1, count + 1))
        self.admin("create", "--servers", ",".join(map(peer, self.running)), *args)

    def status(self):
        return json.loads(self.admin("status", "--json"))

    def settle(self):
        """Waits until every replica votes and has all entries."""
        def is_settled(status):
            replicas = [replica for shard in status["shards"] for replica in shard["replicas"]]
            return not status.get("to_do") and all(r["role"] in ("leader", "follower") and r["lag"] == 0 for r in replicas)
        until(lambda: is_settled(self.status()))

    def at(self, to, db, *args):
        """Sends a command to a port. A connection that the server has closed is opened again for the next one."""
        try: return self.exchange(to, db, args)
        except ConnectionError:
            self.links.pop((to, db), None)
            raise

    def exchange(self, to, db, args):
        if (to, db) not in self.links:
            self.links[to, db] = socket.create_connection(("127.0.0.1", to), 60).makefile("rwb")
            if db: until(lambda: self.at(to, db, "SELECT", db) == "OK")
        link, words = self.links[to, db], [str(arg).encode("latin-1") for arg in args]
        link.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        link.flush()
        return reply(link)

    def __call__(self, db, *args):
        def attempt():
            self.port = self.port or port(random.Random().choice(list(self.running)))
            to, self.port = self.port, None
            answer = self.at(to, db, *args)
            error = answer["error"] if isinstance(answer, dict) else ""
            if error.startswith("MOVED"):
                self.port = int(error.rsplit(":", 1)[1])
                return attempt()
            if error.startswith(("CLUSTERDOWN", "LOADING", "TRYAGAIN")): return None
            self.port = to
            return [answer]
        return until(attempt)[0]

    def leaders(self):
        def ports():
            found = [[r["addr"] for r in shard["replicas"] if r["role"] == "leader"] for shard in self.status()["shards"]]
            return all(found) and [int(addresses[0].rsplit(":", 1)[1]) for addresses in found]
        return until(ports)

    def save(self):
        for leader in self.leaders(): self.at(leader, 0, "SAVE")

    def keys(self, db):
        def of_leaders():
            found = [self.at(leader, db, "KEYS", "*") for leader in self.leaders()]
            return all(isinstance(keys, list) for keys in found) and [sorted(sum(found, []))]
        return until(of_leaders)[0]

    def content(self):
        """The number of keys, and each key with its value, its deadline and its form, as commands with their replies."""
        time.sleep(1.5)
        lines, is_standalone = [], self.status()["mode"] == "standalone"
        for db in range(16 if is_standalone else 1):
            reads = [["DBSIZE"]] if is_standalone else []
            for key in self.keys(db):
                is_long = self(db, "STRLEN", key) > 300
                reads += [["DIGEST" if is_long else "GET", key], ["PEXPIRETIME", key]]
                reads += [["OBJECT", "ENCODING", key], ["OBJECT", "REFCOUNT", key]]
            lines += [[db, read, self(db, *read)] for read in reads]
        return lines

    def nodes(self):
        status = self.status()
        replicas = [sorted((r["id"], r["addr"]) for r in shard["replicas"]) for shard in status["shards"]]
        ids = sorted(line.split()[:2] for line in self(0, "CLUSTER", "NODES").splitlines()) if status["mode"] == "cluster" else []
        return status["cluster_id"], status["mode"], status["durability"], replicas, ids


def port(n): return BASE + 100 * (n - 1)
def peer(n): return f"127.0.0.1:{port(n) + 98}"


def until(attempt):
    deadline = time.time() + 90
    while True:
        try:
            if result := attempt(): return result
        except ConnectionError: pass
        assert time.time() < deadline, "time-out"
        time.sleep(0.02)


def reply(link):
    line = link.readline()
    if not line: raise ConnectionError("closed")
    kind, rest = line[:1], line[1:-2].decode("latin-1")
    if kind in b"$*" and rest == "-1": return None
    if kind == b"$": return link.read(int(rest) + 2)[:-2].decode("latin-1")
    if kind == b"*": return [reply(link) for _ in range(int(rest))]
    return int(rest) if kind == b":" else {"error": rest} if kind == b"-" else rest


def dump(body, version):
    text, crc = body + chr(version) + "\0", 0
    for byte in text.encode("latin-1"):
        crc ^= byte
        for _ in range(8): crc = crc >> 1 ^ (0x95AC9329AC4BC9B5 if crc & 1 else 0)
    return text + crc.to_bytes(8, "little").decode("latin-1")


# Strings in each encoding, other types, newer versions, and damage.
DUMPS = [dump(body, version) for version in (6, 10, 10, 11, 12, 80) for body in (
    "\0\x03abc", "\0\xc0\x07", "\0\xc1\x10\x27", "\0\xc2\x01\0\0\x80", "\0\xc3\x05\x1e\0a\xe0\x14\0", "\0\xc3\x01\0x", "\0\x02abmore",
    "\0\x05abc", "\0\x3f", "\0", "\x01\x01\x01a", "\x02\x01\x01a", "\x04\x01\x01a\x01b")] + ["", dump("\0\x01a", 9)[:-1] + "x"]
VALUES = ["", "a", "0", "7", "7", "9999", "10000", "-1", "007", "+1", "-0", "1.5", "1e3", " 1", "inf", "0x10", "9223372036854775807",
          "-9223372036854775808", "x" * 45, "y" * 256, "\0\xff\r\n"]
NUMBERS = ["0", "1", "1", "3", "3", "-1", "-5", "300", "01", "+2", "1.0", "", "9223372036854775807", "-9223372036854775808"]
FLOATS = ["1", "0", "0.1", "-1.5", "1e17", "5e-324", "1e4932", "inf", "nan", "0x1p3", " 1", "x"]
# A deadline passes during the run, or after the year 2080.
TIMES = {"EX": [2 * 10**9, 3 * 10**9], "PX": [1, 20, 2 * 10**12, 3 * 10**12], "EXAT": [1, FAR_MS // 1000, FAR_MS // 999], "PXAT": [1, FAR_MS, FAR_MS + 1]}


def write_odd_commands(servers, name, cases, databases):
    """Each case has two keys of its own, so that a later command seldom hides what an earlier one did."""
    pick, some = random.choice, lambda *options: sum((random.choice(options) for _ in range(random.choice([0, 1, 1, 1, 2, 2, 3]))), [])
    when = lambda unit: pick(TIMES[unit] * 4 + [0, -1, "x", 2**63 - 1, 2**63 // 1000 + 1])
    for case in range(cases):
        db, keys = pick(databases), [f"{{{name}{case}}}{n}" for n in "ab"]
        for key in keys:
            if random.random() < 0.7: servers(db, "SET", key, pick(VALUES), *pick([[], ["PXAT", FAR_MS], ["PXAT", FAR_MS], ["PX", 1]]))
        for _ in range(random.randint(1, 3)):
            key, other, value, other_db = pick(keys), pick(keys), pick(VALUES), pick(databases * 3 + [16, -1, "x"])
            timed = [[unit, when(unit)] for unit in TIMES]
            old, digest = servers(db, "GET", key) or "", servers(db, "DIGEST", key) or ""
            compared = [[option, pick([old, value])] for option in ("IFEQ", "ifne")]
            compared += [[option, pick([digest, digest.upper(), "0" * 16, "0"])] for option in ("IFDEQ", "IFDNE")]
            expire = lambda command, unit: [command, key, when(unit), *some(["NX"], ["xx"], ["GT"], ["LT"], ["GT"], ["LT"], ["no"])]
            set_ = ["set", key, value, *some(["NX"], ["xx"], ["GET"], ["KEEPTTL"], ["PERSIST"], ["EX"], *timed, *compared)]
            restore = [pick(["RESTORE", "RESTORE-ASKING"]), key, pick([0, 0, 0, 1, -1, FAR_MS, 2**63 - 1]), pick(DUMPS), *pick([[], ["REPLACE"], ["replace"]]),
                       *some(["REPLACE"], ["ABSTTL"], ["ABSTTL"], ["IDLETIME", pick([5, 5, -1])], ["FREQ", pick([5, 5, 256])], ["FREQ"])]
            pairs = [key, value, *pick([[], [other, "m"], [other]])]
            servers(db, *pick([
                set_, set_, set_, set_, restore, restore, restore, restore, ["SETNX", key, value], ["GETSET", key, value],
                ["SETEX", key, when("EX"), value], ["PSETEX", key, when("PX"), value], ["MSET", *pairs], ["MSETNX", *pairs],
                ["APPEND", key, value], ["SETRANGE", key, pick(NUMBERS + [2**29]), value], ["INCR", key], ["DECR", key],
                ["INCRBY", key, pick(NUMBERS)], ["DECRBY", key, pick(NUMBERS)], ["INCRBYFLOAT", key, pick(FLOATS)],
                ["GETEX", key, *some(["PERSIST"], ["KEEPTTL"], ["NX"], *timed)], ["PERSIST", key], ["GETDEL", key],
                expire("EXPIRE", "EX"), expire("PEXPIRE", "PX"), expire("EXPIREAT", "EXAT"), expire("PEXPIREAT", "PXAT"),
                [pick(["DEL", "UNLINK"]), key, other], ["DELEX", key, *some(["NX", "a"], ["XX", "a"], *compared)], ["DELIFEQ", key, pick([old, value])],
                ["RENAME", key, other], ["RENAMENX", key, other], ["MOVE", key, other_db],
                ["COPY", key, other, *some(["REPLACE"], ["REPLACE"], ["DB", other_db], ["DB"])], ["COPY", key, other, "REPLACE"],
                ["DEBUG", "POPULATE", pick([0, 2, 2, -1, 10**6 + 1]), key + pick(["", "\0x", "z" * 130]), *some([3], [20], [-1], [2**29])],
                ["SWAPDB", db, other_db] if len(databases) > 1 else ["INCR", key], ["FLUSHDB", "SYNC", "ASYNC"], ["FLUSHALL", "now"],
            ]))


def write_large_values(servers, name, count, mib):
    for n in range(count):
        servers(0, "SET", f"{name}{n % 5}", f"{n:08}" * (mib << 17))
        servers(0, "APPEND", f"{name}{(n + 1) % 5}", "more")


def odd_commands(servers, cases):
    """One server with several databases: a snapshot, a restart, a log behind the snapshot, and kill -9."""
    servers.create(1, "--mode", "standalone", "--shards", 1)
    write_odd_commands(servers, "saved", cases // 8, [0, 1, 15])
    servers(2, "SET", "flushed", "x")
    servers.save()
    servers.stop(kill=False)
    servers.start(1)
    servers(2, "FLUSHDB", "async")
    servers(3, "DEBUG", "POPULATE", 3)
    write_odd_commands(servers, "logged", cases, [0, 1, 15])
    write_large_values(servers, "large", 2, 3)


def changed_servers(servers, cases):
    """With quorum-memory: a replica is replaced, server 4 joins, server 1 leaves, and server 2 misses the last writes."""
    servers.create(3, "--shards", 2, "--durability", "quorum-memory")
    write_odd_commands(servers, "first", cases // 50, [0])
    servers.save()
    servers.stop(3)
    servers.start(3, KVORUM_BOOT_ID="another boot")
    servers.settle()
    servers.start(4)
    servers.admin("join", "--new", peer(4))
    servers.settle()
    servers.admin("leave", "--id", 1)
    until(lambda: len(servers.status()["servers"]) == 3)
    servers.stop(1, kill=False)
    servers.settle()
    servers.stop(2, kill=False)
    write_odd_commands(servers, "last", cases // 50, [0])
    servers.stop(3, kill=False)
    servers.start(3, KVORUM_BOOT_ID="another boot")


def flushed(servers, cases):
    """One server without durability and without a snapshot."""
    servers.create(1, "--mode", "standalone", "--shards", 1, "--durability", "none")
    write_odd_commands(servers, "flushed", cases // 50, [0, 1])
    servers(0, "FLUSHALL")
    write_odd_commands(servers, "kept", cases // 50, [0, 1])


def many_segments(servers, cases):
    """Five servers with logs whose first segments are gone. One is killed, and catches up through a snapshot."""
    servers.create(5, "--shards", 3, "--replicas", 3)
    write_odd_commands(servers, "first", cases // 10, [0])
    servers.stop(2)
    write_large_values(servers, "{a}", 60, 7)
    servers.start(2)
    servers.settle()
    servers.stop(5)
    write_large_values(servers, "large", 20, 7)
    write_odd_commands(servers, "last", cases // 10, [0])


def run(scenario, root, args):
    name = scenario.__name__.replace("_", "-")
    old, new = Servers(f"{root}/{name}", args.old), Servers(f"{root}/{name}", args.new)
    try:
        scenario(old, args.cases)
        before, nodes = old.content(), old.nodes()
        old.stop()
        if args.record:
            open(f"{old.folder}/expected.txt", "w").writelines(json.dumps([name, *line]) + "\n" for line in before)
            subprocess.run(["cp", "-a", "--sparse=always", old.folder, f"{root}/recorded"], check=True)
        numbers = sorted(int(folder[7:]) for folder in os.listdir(old.folder) if folder.startswith("server-"))
        dirs = [f"{old.folder}/server-{n}" for n in random.sample(numbers, len(numbers))]
        subprocess.run([args.new, "migrate", *dirs], check=True, stdout=subprocess.DEVNULL)
        new.start(*numbers)
        new.settle()
        after = new.content()
        assert new.nodes() == nodes, (nodes, new.nodes())
    finally:
        old.stop(), new.stop()
    differences = sorted(set(map(json.dumps, before)) ^ set(map(json.dumps, after)))
    print(f"{name}: {len(before)} replies, {len(differences)} differences", *differences[:20], sep="\n  ", flush=True)
    return not differences


SCENARIOS = {scenario.__name__: scenario for scenario in (odd_commands, changed_servers, flushed, many_segments)}
parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("old", type=os.path.abspath)
parser.add_argument("new", type=os.path.abspath)
parser.add_argument("scenarios", nargs="*", help=", ".join(SCENARIOS))
parser.add_argument("--seed", type=int, default=1)
parser.add_argument("--cases", type=int, default=2500, help="how many random cases a scenario has, at most")
parser.add_argument("--record", help="keep the old directories and the expected replies in this archive")
args = parser.parse_intermixed_args()
random.seed(args.seed)
with tempfile.TemporaryDirectory() as root:
    os.mkdir(f"{root}/recorded")
    results = [run(SCENARIOS[name], root, args) for name in args.scenarios or SCENARIOS]
    if args.record:
        subprocess.run(["tar", "--sparse", "--owner=0", "--group=0", "-czf", args.record, "-C", f"{root}/recorded", *sorted(os.listdir(f"{root}/recorded"))], check=True)
raise SystemExit(not all(results))
