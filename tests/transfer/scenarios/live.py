"""Import from a running source."""

import signal
import time
from typing import Any

import dataset
from checks import EQUAL, IN_STEP, KEYS, assert_cut_over, increments
from dataset import send
from disturbances import Relay, Writer
from processes import Kvorum, Process, Redis, World, wait


def survive(world: World, source: Redis, target: Kvorum, *texts: str) -> None:
    """Imports under writes. The importer is killed while it copies and while it follows, and a leader is killed between."""
    dataset.fill(source.client, has_field_deadlines=False)
    send(source.client, f"DEBUG POPULATE {KEYS} key 32")
    writer, started = Writer(world, source.port), time.monotonic()
    importer = world.importer(source.url, target)
    wait("the first keys", lambda: importer.check_alive() and target.keys() > KEYS // 5)
    importer.kill()
    assert all(text in importer.output() for text in texts), importer.output()
    assert target.import_mode() == b"yes"
    writer.write_more()

    importer = world.importer(source.url, target)
    importer.expect("Resuming")
    wait("more keys", lambda: importer.check_alive() and target.keys() > KEYS // 2)
    target.kill_leader()
    importer.expect(IN_STEP)
    writer.write_more()
    importer.kill()
    send(source.client, "DEL string:binary")

    importer = world.importer(source.url, target)
    importer.expect(IN_STEP)
    send(source.client, "CLIENT KILL TYPE replica", "CLIENT KILL TYPE pubsub")
    writer.write_more()
    written = writer.stop()
    dataset.change(source.client, has_field_deadlines=False)
    stopped = time.monotonic()
    importer.press_enter()
    importer.finish(EQUAL, "The cutover is done")
    ended = time.monotonic()
    assert increments(target) == written
    assert target.ask("XPENDING", "stream", "workers") == source.client.execute_command("XPENDING", "stream", "workers")
    assert all(leader.fcall("price", 0) == 42 for leader in target.leaders())
    assert_cut_over(world, [source], target)
    print(f"{KEYS} keys, {written} increments: {stopped - started:.1f} s, and {ended - stopped:.1f} s for the cutover")


def psync(world: World) -> None:
    """A running source is followed as by a replica."""
    survive(world, Redis(world), Kvorum(world, 3, shards=3))


def scan(world: World) -> None:
    """A source that refuses replicas is followed by SCAN, also one without PEXPIRETIME like Redis 6."""
    source, target = Redis(world, "--rename-command", "PSYNC", "", "--rename-command", "SYNC", ""), Kvorum(world, 3)
    world.importer(source.url, target).finish("notify-keyspace-events", code=1)
    send(source.client, "CONFIG SET notify-keyspace-events EA")
    survive(world, source, target, "falling back to SCAN")

    # Without CONFIG nothing shows that notifications are off, so the comparison has to find the changes.
    old = Redis(world, *[word for name in ("CONFIG", "PEXPIRETIME") for word in ("--rename-command", name, "")])
    send(old.client, "SET changed 1", "SET deleted 1", "SET session 1 EX 100000")
    importer = world.importer(old.url, target, "--method", "scan", "--flush")
    importer.expect(IN_STEP)
    send(old.client, "INCR changed", "DEL deleted", "SET new 1")
    importer.press_enter()
    importer.finish("cannot read notify-keyspace-events", EQUAL)
    assert 99_000 < target.ask("TTL", "session") <= 100_001
    assert_cut_over(world, [old], target)


def late_requests(world: World) -> None:
    """No write runs twice when replies are lost, or when the batches of a killed importer arrive late."""
    source, target = Redis(world, "--repl-diskless-sync", "no"), Kvorum(world, 1)
    relay, writer = Relay(world, target.leader_port(0)), Writer(world, source.port)
    importer = world.kvorum("import", "--from", source.url, "--to", f"127.0.0.1:{relay.port}")
    importer.expect(IN_STEP)
    relay.replies_to_lose = 3
    wait("lost replies", lambda: importer.check_alive() and relay.replies_to_lose <= 0)
    relay.hold(b"INCR")
    importer.kill()

    importer = world.importer(source.url, target, "--compare", "all")
    importer.expect(IN_STEP)
    relay.release()
    written = writer.stop()
    importer.child.send_signal(signal.SIGUSR1)
    importer.finish(EQUAL)
    assert increments(target) == written
    assert_cut_over(world, [source], target)

    # The second half of an AOF arrives when another importer has ended.
    aof, relay.word_to_hold = world.path("aof"), b"DECR"
    aof.write_bytes(b"*2\r\n$4\r\nINCR\r\n$2\r\nup\r\n" * 20_000 + b"*2\r\n$4\r\nDECR\r\n$4\r\ndown\r\n" * 20_000)
    importer = world.kvorum("import", "--from", aof, "--to", f"127.0.0.1:{relay.port}", "--flush")
    relay.hold(b"DECR")
    wait("the first half", lambda: target.ask("GET", "up"))
    importer.kill()
    world.importer(aof, target).finish("Resuming", "Imported")
    relay.release()
    assert (target.ask("MGET", "up", "down"), target.keys()) == ([b"20000", b"-20000"], 2)


def cutover(world: World) -> None:
    """The cutover is refused while the source gets writes or the sides differ. A lost history needs --flush."""
    source, target = Redis(world), Kvorum(world, 1, shards=2)
    send(source.client, "MSET a 1 b 2", "SADD set 1 2", "SET deadline 1 EX 100000")
    world.importer(source.url, target, "--dry-run").finish("4 keys", "Nothing was written")
    assert target.keys() == 0 and not (world.dir / "kvorum-import").exists()
    load = Process(world, ["redis-cli", "-p", source.port, "-r", -1, "-i", 0.001, "INCR", "counter"])
    wait("the load", lambda: source.client.get("counter"))
    importer = world.importer(source.url, target, "--compare", "all")
    importer.expect(IN_STEP)
    importer.press_enter()
    importer.expect(IN_STEP, times=2)
    load.kill()
    for command in ("SET a other", "DEL b", "SADD set 3", "PERSIST deadline", "SET surplus 1"):
        target.ask(*command.split())
    # The last increment may still be on its way to the source.
    wait("the end of the load", lambda: b"cmd=incr" not in source.client.execute_command("CLIENT", "LIST"))
    importer.press_enter()
    importer.finish("still receiving writes", '"surplus" in database 0 differs', "differ in 5 keys", code=1)

    send(source.client, "CONFIG SET repl-backlog-size 16kb")
    for _ in range(40):
        source.client.set("filler", "x" * 20_000)
    world.importer(source.url, target).finish("no longer has the writes", code=1)
    importer = world.importer(source.url, target, "--flush")
    importer.expect(IN_STEP)
    send(source.client, "RENAME a b")
    importer.press_enter()
    importer.finish("cannot replay RENAME with cross-slot keys", EQUAL)
    assert_cut_over(world, [source], target)

    # Keys that expire during the cutover are neither writes nor differences.
    with source.client.pipeline(transaction=False) as sessions:
        for n in range(3000):
            sessions.set(f"session:{n}", 1, px=1 + n).set(f"copy:{n}", 1, px=100_000_000)
        sessions.execute()
    world.importer(source.url, target, "--flush", "--once").finish(EQUAL)


def cluster(world: World) -> None:
    """A Redis Cluster is followed master by master, until it moves a slot."""
    flags = ("--cluster-enabled", "yes", "--notify-keyspace-events", "KA")
    buses = [world.port() for _ in range(3)]
    masters = [Redis(world, *flags, "--cluster-port", bus) for bus in buses]
    for master, slots in zip(masters, ("0 5000", "5001 10000", "10001 16383"), strict=True):
        send(master.client, f"CLUSTER ADDSLOTSRANGE {slots}", f"CLUSTER SET-CONFIG-EPOCH {master.port}")
    for master in masters[1:]:
        send(master.client, f"CLUSTER MEET 127.0.0.1 {masters[0].port} {buses[0]}")
    target = Kvorum(world, 1, shards=2)
    for master in masters:
        wait("the cluster", lambda client=master.client: b"state:ok" in client.execute_command("CLUSTER", "INFO"))
    tags = ("{b}", "{c}", "{a}")
    writers = [Writer(world, master.port, tag) for master, tag in zip(masters, tags, strict=True)]
    importer = world.importer(masters[0].url, target)
    importer.expect(IN_STEP)
    importer.kill()
    importer = world.importer(masters[1].url, target)
    importer.expect(IN_STEP)
    written = [writer.stop() for writer in writers]
    importer.press_enter()
    importer.finish(EQUAL)
    assert [increments(target, tag) for tag in tags] == written
    assert_cut_over(world, masters, target)
    world.importer(masters[0].url, target, "--flush", "--once", "--method", "scan").finish(EQUAL)
    assert_cut_over(world, masters, target)

    importer = world.importer(masters[0].url, target, "--flush")
    importer.expect(IN_STEP)
    receiver = masters[1].client.execute_command("CLUSTER", "MYID")
    masters[0].client.execute_command("CLUSTER", "SETSLOT", 7, "MIGRATING", receiver)
    importer.finish("slot migration", code=1)


def secured(world: World) -> None:
    """Both sides have TLS and users, and no password is printed."""
    target = Kvorum(world, 1, shards=2, has_tls=True)
    tls, port = target.dir / "tls", world.port()
    files = ("--tls-cert-file", tls / "server.crt", "--tls-key-file", tls / "server.key")
    source = Redis(world, "--tls-port", port, *files, "--tls-auth-clients", "no")
    dataset.fill(source.client, has_field_deadlines=False)
    rights = "+@read +@connection +info +psync +replconf"
    send(source.client, f"ACL SETUSER reader on >sesame@1 ~* {rights}")
    send(target.leaders()[0], "ACL SETUSER mover on >sesame-2 ~* +@all")
    target.options |= {"username": "mover", "password": "sesame-2"}
    send(target.leaders()[0], "ACL SETUSER default off")
    ours = ("--cacert", tls / "ca.crt", "--user", "mover")
    theirs = ("--source-cacert", tls / "ca.crt")

    def run(credentials: str, *flags: Any, text: str, code: int = 1, password: str = "sesame-2") -> None:
        env = {"REDISCLI_AUTH": password, "KVORUM_SOURCE_PASSWORD": "sesame@1"}
        words = ("--from", f"rediss://{credentials}@127.0.0.1:{port}", "--to", target.address, "--once", *flags)
        assert "sesame" not in world.kvorum("import", *words, env=env).finish(text, code=code)

    run("reader:sesame-wrong", *ours, *theirs, text="WRONGPASS")
    run("reader:", *ours, *theirs, text="WRONGPASS", password="sesame-wrong")
    run("reader:", *ours, text="certificate")
    run("reader:", *theirs, text="TLS")
    run("reader:", *ours, *theirs, text=EQUAL, code=0)
    run("reader:sesame%401", *ours, *theirs, "--flush", text=EQUAL, code=0)
    assert_cut_over(world, [source], target)
    world.kvorum("export", "--from", target.address, "--to", "out.rdb", *ours, "--pass", "sesame-2").finish("Wrote")
