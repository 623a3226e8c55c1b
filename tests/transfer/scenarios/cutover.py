"""What a live import proves before it reports success, and what it leaves behind when it does not."""

import os
import signal
import urllib.request
from typing import Any

from checks import EQUAL, IN_STEP, assert_cut_over, increments
from dataset import send
from disturbances import Writer
from processes import Kvorum, Process, Redis, World, connect, wait

NOTIFYING = ("--notify-keyspace-events", "EA")
WRITTEN = "still receiving writes"
COPYING = "copying changed keys"


def hiding(*commands: str) -> list[str]:
    return [word for name in commands for word in ("--rename-command", name, "")]


def following(world: World, url: str, target: Kvorum, *flags: Any) -> Process:
    importer = world.importer(url, target, *flags)
    importer.expect(IN_STEP)
    return importer


def cut_over(importer: Process, *texts: str) -> None:
    importer.press_enter()
    importer.finish(EQUAL, *texts)


def repeat(world: World, source: Redis, *command: Any) -> Process:
    """Sends a command about 100 times a second."""
    load = Process(world, ["redis-cli", "-p", source.port, "-r", -1, "-i", 0.01, *command])
    wait("the load", load.output)
    return load


def replica_of(world: World, master: Redis) -> Redis:
    replica = Redis(world, *NOTIFYING, "--replicaof", "127.0.0.1", master.port)
    wait("the replica", lambda: master.client.incr("synced") and master.client.wait(1, 100))
    return replica


def hidden_writes(world: World) -> None:
    """Writes without a notification prevent the cutover, with or without the source's counters."""
    target = Kvorum(world, 1)
    for hidden in (["CONFIG", "PSYNC"], ["CONFIG", "PSYNC", "INFO", "ROLE"]):
        source = Redis(world, *hiding(*hidden))
        connect(source.port, db=9).set("elsewhere", 1)
        load = repeat(world, source, "INCR", "counter")
        world.importer(source.url, target, "--flush", "--once", "--compare", "none").finish(WRITTEN, code=1)
        load.kill()
    world.importer(source.url, target, "--once").finish("a restart that lost data cannot be ruled out", code=1)
    world.importer(source.url, target, "--flush", "--once").finish("Compared 2 keys", "the only proof")
    assert target.ask("GET", "counter") == source.client.get("counter")

    send(target.leaders()[0], "ACL SETUSER blind on >secret ~* &* +@all -info")
    world.importer(f"redis://blind:secret@{target.address}", target, "--flush").finish("is the target", code=1)


def deletions(world: World) -> None:
    """A client that only deletes keys is a writer, although the stream shows expirations the same way."""
    source, target = Redis(world, *hiding("INFO")), Kvorum(world, 1)
    source.client.eval("for n = 1, 5000 do redis.call('SET', n, 1, 'EX', 100000) end", 0)
    importer = following(world, source.url, target, "--method", "psync")
    load = repeat(world, source, "EVAL", "return redis.call('DEL', redis.call('RANDOMKEY'))", 0)
    importer.press_enter()
    importer.expect(WRITTEN)
    load.kill()
    importer.expect(IN_STEP, times=2)
    source.client.eval("for n = 1, 300 do redis.call('SET', 'session:' .. n, 1, 'PX', 10 * n) end", 0)
    cut_over(importer)


def expirations(world: World) -> None:
    """Deletions cost a round trip to the target only if the source's counter is ambiguous."""
    source, target = Redis(world), Kvorum(world, 1)
    importer = following(world, source.url, target, "--compare", "none")
    source.client.eval("for n = 1, 1000 do redis.call('SET', n, 1, 'PX', 3 * n) end", 0)
    importer.press_enter()
    importer.finish("cutover is done")
    assert target.leaders()[0].info("commandstats")["cmdstat_pexpiretime"]["calls"] == 1

    send(source.client, "FLUSHALL", "DEBUG POPULATE 5000")
    repeat(world, source, "EVAL", "return redis.call('DEL', redis.call('RANDOMKEY'))", 0)
    repeat(world, source, "SAVE")
    world.importer(source.url, target, "--flush", "--once", "--compare", "none").finish(WRITTEN, code=1)


def stale_replica(world: World) -> None:
    """A replica is a source only while it has its master's writes."""
    master, target = Redis(world), Kvorum(world, 1)
    replica = replica_of(world, master)
    importer = following(world, replica.url, target)
    send(master.client, "ACL SETUSER default -psync -sync", "CLIENT KILL TYPE replica", "SET missed 1")
    importer.press_enter()
    importer.expect("without a confirmed link")
    world.importer(replica.url, target, "--flush", "--dry-run").finish("without a confirmed link", code=1)
    # SYNC stays denied: a replica whose PSYNC has just failed would use it, and lose its history.
    send(master.client, "ACL SETUSER default +psync")
    wait("the missed write", lambda: target.ask("GET", "missed"))
    cut_over(importer)
    assert_cut_over(world, [master], target)


def identity(world: World) -> None:
    """A promotion keeps the source's history. A resync or a restart does not, and costs the target no key."""
    master, target = Redis(world), Kvorum(world, 1)
    source = replica_of(world, master)
    importer = following(world, source.url, target, "--method", "scan")
    send(source.client, "REPLICAOF NO ONE", "CLIENT KILL TYPE pubsub", "SAVE", "SET unsaved 1")
    wait("the write after the promotion", lambda: importer.check_alive() and target.ask("GET", "unsaved"))
    source.process.kill()
    Process(world, list(source.process.child.args))
    importer.finish("different history", code=1)
    world.importer(source.url, target, "--once").finish("different history", code=1)
    assert target.ask("EXISTS", "synced", "unsaved") == 2

    importer = following(world, master.url, target, "--flush", "--method", "psync")
    send(master.client, f"REPLICAOF 127.0.0.1 {Redis(world).port}")
    importer.finish("unfinished", code=1)
    assert target.ask("EXISTS", "synced") == 1


def import_mode(world: World) -> None:
    """The mode is reported once its importer is gone, and ends with --abandon or with any finished import."""
    source, target = Redis(world, *NOTIFYING), Kvorum(world, 1)
    send(source.client, "SET a 1")

    def has_metrics(mode: int, connected: int) -> bool:
        with urllib.request.urlopen(f"http://127.0.0.1:{target.bases[0] + 99}/metrics") as reply:
            lines = reply.read().decode().splitlines()
        return {f"kvorum_import_mode {mode}", f"kvorum_importer_connected {connected}"} <= set(lines)

    def has_status(text: str, is_healthy: bool) -> bool:
        status = world.kvorum("cluster", "status", "--server", f"127.0.0.1:{target.bases[0] + 98}")
        return (status.child.wait() == 0) == is_healthy and text in status.output()

    importer = following(world, source.url, target)
    wait("a running import", lambda: has_metrics(1, 1) and has_status("An import is in progress", True))
    importer.kill()
    wait("an orphaned mode", lambda: has_metrics(1, 0) and has_status("no importer is running", False))
    world.kvorum("import", "--abandon", "--to", target.address).finish("keeps its 1 key")
    assert_cut_over(world, [source], target)

    # A spool that cannot be created does not stop a source that SCAN can follow.
    unwritable = ("--flush", "--spool", source.save() / "spool")
    world.importer(source.url, target, *unwritable, "--method", "psync", "--dry-run").finish("--spool", code=1)
    proxy = world.port()
    world.kvorum("proxy", "--seeds", target.address, "--port", proxy, "--http-port", 0)
    wait("the proxy", lambda: connect(proxy).dbsize())
    importer = world.kvorum("import", "--from", source.url, "--to", f"127.0.0.1:{proxy}", *unwritable)
    importer.expect(IN_STEP)
    wait("a heartbeat through the proxy", lambda: has_metrics(1, 1))
    importer.kill()
    world.importer(source.save(), target, "--flush").finish("Imported")
    target.ask("SET", "lock", 1, "PXAT", 1)
    assert target.ask("GET", "lock") is None and has_metrics(0, 0)

    # Without the mode, the target may drop keys by itself.
    importer = following(world, source.url, target, "--flush", "--compare", "none")
    send(target.leaders()[0], "CONFIG SET import-mode no", "DEL a")
    importer.press_enter()
    importer.finish('"a" in database 0 differs', code=1)


def redis6(world: World) -> None:
    """Relative TTLs are corrected, and scripts may be replicated verbatim, as Redis 4 does."""
    source, target = Redis(world, program=os.environ["REDIS6"]), Kvorum(world, 1)
    importer = following(world, source.url, target)
    importer.child.send_signal(signal.SIGSTOP)
    send(source.client, "SET a 1 EX 1200", "SETEX b 1200 1", "SET c 1", "EXPIRE c 1200", "RENAME c d")
    wait("a lag", lambda: source.client.pttl("a") < 1_198_500)
    importer.child.send_signal(signal.SIGCONT)
    cut_over(importer)
    for key in "abd":
        expected = source.client.pttl(key)
        assert 1_000_000 < target.ask("PTTL", key) <= expected + 100

    importer = following(world, source.url, target, "--flush")
    send(source.client, "DEBUG LUA-ALWAYS-REPLICATE-COMMANDS 0")
    source.client.eval("redis.call('INCR', KEYS[1]) redis.call('INCR', 'undeclared')", 1, "a")
    cut_over(importer, COPYING)
    assert target.ask("MGET", "a", "undeclared") == [b"2", b"1"]


def unreplayable(world: World) -> None:
    """After a command that fails on the target, or an oversized script, keys are copied and no write is doubled."""
    source, target = Redis(world), Kvorum(world, 1, shards=2)
    writer = Writer(world, source.port)
    send(target.leaders()[0], "ACL SETUSER default -bitop")
    importer = following(world, source.url, target)
    send(source.client, "SET {a}1 x", "BITOP NOT {a}2 {a}1", "APPEND {a}2 y")
    assert source.client.wait(1, 500) == 0, "the importer is no durable replica"
    wait("the copied key", lambda: importer.check_alive() and target.ask("STRLEN", "{a}2") == 2)
    importer.kill()
    send(source.client, "RENAME {a}1 b")
    importer = following(world, source.url, target)
    written = writer.stop()
    cut_over(importer)
    assert increments(target) == written
    assert_cut_over(world, [source], target)

    importer = following(world, source.url, target, "--flush")
    source.client.eval("for n = 1, 250000 do redis.call('SET', n % 100, n) end", 0)
    cut_over(importer, COPYING)
    assert_cut_over(world, [source], target)


def cluster_failover(world: World) -> None:
    """Both methods follow a Redis Cluster to its new master."""
    buses = [world.port(), world.port()]
    nodes = [Redis(world, *NOTIFYING, "--cluster-enabled", "yes", "--cluster-port", bus) for bus in buses]
    send(nodes[0].client, "CLUSTER ADDSLOTSRANGE 0 16383", f"CLUSTER MEET 127.0.0.1 {nodes[1].port} {buses[1]}")
    target = Kvorum(world, 1)
    master_id = nodes[0].client.execute_command("CLUSTER", "MYID")
    wait("the handshake", lambda: nodes[1].client.execute_command("CLUSTER", "REPLICATE", master_id))
    for method, (old, new) in (("psync", nodes), ("scan", nodes[::-1])):
        wait("the replica", lambda client=old.client: client.incr("before") and client.wait(1, 100))
        wait("its announcement", lambda client=old.client: b"slave" in client.execute_command("CLUSTER", "NODES"))
        importer = following(world, old.url, target, "--flush", "--method", method)
        send(new.client, "CLUSTER FAILOVER")
        wait("the failover", lambda client=new.client: client.incr("after"))
        wait("the demotion", lambda client=old.client: client.info()["role"] == "slave")
        cut_over(importer)
        assert_cut_over(world, [new], target)


def selection(world: World) -> None:
    """Nothing outside the selection changes on the target, and writes outside it do not delay the cutover."""
    source, target = Redis(world, *NOTIFYING), Kvorum(world, 1)
    inside = target.leaders(db=2)[0]
    send(inside, "MSET in:1 own p:out own")
    target.ask("SET", "p:in:1", "own")
    repeat(world, source, "INCR", "unselected")
    for method in ("psync", "scan"):
        send(source.client, "MSET in:1 1 in:2 2")
        flags = ("--method", method, "--match", "in:*", "--db", "0:2", "--prefix", "p:")
        importer = following(world, source.url, target, *flags)
        send(inside, "SET p:in:kept x PXAT 1", "SET p:token x PX 1")
        target.ask("SET", "p:in:token", "x", "PX", 1)
        wait("the expiry outside the selection", lambda: not inside.exists("p:token") and not target.ask("EXISTS", "p:in:token"))
        assert inside.delete("p:in:kept") == 1 and target.import_mode() == b"yes"
        send(source.client, "FLUSHALL", "MSET in:3 3 out 4", "RENAME out in:4", "SWAPDB 0 1", "SET in:5 5", "SWAPDB 0 1")
        cut_over(importer, "Compared 2 keys")
        found = {key: inside.get(key) for key in inside.keys()}
        assert found == {b"in:1": b"own", b"p:out": b"own", b"p:in:3": b"3", b"p:in:4": b"4"}, found
        assert target.keys() == 1
        inside.delete("p:in:3", "p:in:4")
