"""Imports from a real Redis with two replicas and three Sentinels, which fails over."""

import signal
from typing import Any

from checks import EQUAL, IN_STEP, assert_cut_over
from disturbances import Writer
from processes import Kvorum, Process, Redis, World, connect, wait

NAME = "orders"
SETTINGS = ("--notify-keyspace-events", "EA")


class Group:
    """The servers and their Sentinels."""

    def __init__(self, world: World, replicas: int = 2, sentinel_settings: str = "") -> None:
        first = Redis(world, *SETTINGS)
        self.servers = [first] + [Redis(world, *SETTINGS, "--replicaof", "127.0.0.1", first.port) for _ in range(replicas)]
        wait("the replicas", lambda: first.client.incr("synced") and first.client.wait(replicas, 100) == replicas)
        self.ports = [world.port() for _ in range(3)]
        for port in self.ports:
            config = f"""port {port}
                bind 127.0.0.1
                sentinel monitor {NAME} 127.0.0.1 {first.port} 2
                sentinel down-after-milliseconds {NAME} 3000
                {sentinel_settings}"""
            Process(world, ["redis-server", world.file(config.encode()), "--sentinel"])
        self.url = f"redis://127.0.0.1:{self.ports[0]}"

    def ask(self, *words: Any, sentinel: int = 2, **options: Any) -> Any:
        return connect(self.ports[sentinel], **options).execute_command("SENTINEL", *words, NAME)

    def await_all(self, **options: Any) -> None:
        for sentinel in range(3):
            wait("the Sentinels", lambda n=sentinel: len(self.ask("SENTINELS", sentinel=n, **options)) == 2)

    def master(self) -> Redis:
        port = int(self.ask("GET-MASTER-ADDR-BY-NAME")[1])
        return next(server for server in self.servers if server.port == port)

    def await_successor(self, old: Redis) -> Redis:
        wait("the new master", lambda: self.master() is not old)
        return self.master()

    def fail_over(self) -> Redis:
        """The last Sentinel does it, so the importer's own learns of it late. The old master goes on taking writes."""
        old = self.master()
        wait("the failover", lambda: self.ask("FAILOVER"))
        new = self.await_successor(old)
        old.client.set("only-on-the-old-master", 1)
        return new


def late_failover(world: World, method: str) -> None:
    group, target = Group(world), Kvorum(world, 1)
    group.await_all()
    writer = Writer(world, group.master().port)
    importer = world.importer(group.url, target, "--method", method)
    importer.expect(IN_STEP)
    writer.write_more()
    writer.stop()

    new = group.fail_over()
    writer = Writer(world, new.port, tag="new:")
    writer.write_more()
    increments = writer.stop()
    importer.press_enter()
    importer.finish(f"failed over to 127.0.0.1:{new.port}", EQUAL)
    assert_cut_over(world, [new], target)
    leader = target.leaders()[0]
    assert sum(int(leader.get(key)) for key in leader.keys("new:counter:*")) == increments
    assert not leader.exists("only-on-the-old-master")


def late_failover_with_psync(world: World) -> None:
    """The cutover begins while the old master is still one, and has writes that the new master lacks."""
    late_failover(world, "psync")


def late_failover_with_scan(world: World) -> None:
    late_failover(world, "scan")


def crashes(world: World) -> None:
    """The import follows a failover that loses writes, and then the crash of the new master."""
    group, target = Group(world), Kvorum(world, 1)
    group.await_all()
    importer = world.importer(f"127.0.0.1:1,127.0.0.1:{group.ports[1]},serviceName={NAME}", target)
    importer.expect(IN_STEP)
    second = group.fail_over()
    second.client.set("second", 1)
    wait("the second master's key", lambda: importer.check_alive() and target.ask("EXISTS", "second"))
    wait("both replicas", lambda: second.client.incr("synced") and second.client.wait(2, 100) == 2)
    second.process.kill()
    third = group.await_successor(second)
    third.client.set("third", 1)
    importer.press_enter()
    importer.finish(EQUAL)
    assert_cut_over(world, [third], target)


def frozen_master(world: World) -> None:
    """A master that hangs closes no connection."""
    group, target = Group(world, replicas=1), Kvorum(world, 1)
    group.await_all()
    old = group.master()
    importer = world.importer(group.url, target)
    importer.expect(IN_STEP)
    old.process.child.send_signal(signal.SIGSTOP)
    new = group.await_successor(old)
    new.client.set("new", 1)
    importer.press_enter()
    importer.finish(EQUAL)
    assert_cut_over(world, [new], target)


def crash_during_the_snapshot(world: World) -> None:
    group, target = Group(world, replicas=1), Kvorum(world, 1)
    group.await_all()
    old = group.master()
    old.client.mset({f"key:{number}": number for number in range(100)})
    old.client.config_set("rdb-key-save-delay", 50_000)
    importer = world.importer(group.url, target, "--once")
    wait("the snapshot", lambda: importer.check_alive() and old.client.info()["rdb_bgsave_in_progress"])
    old.process.kill()
    importer.finish("failed over", EQUAL)
    assert_cut_over(world, [group.await_successor(old)], target)


def replaced_master(world: World) -> None:
    """With the master's own address, no match is reported, whether the failover came before the start or after it."""
    group, target = Group(world, replicas=1), Kvorum(world, 1)
    group.await_all()
    old = group.master()
    # The Sentinels would soon make it a replica, which the importer rejects for another reason.
    old.client.execute_command("ACL", "SETUSER", "default", "-replicaof", "-slaveof")
    # This user has the documented permissions, so it cannot listen to the Sentinels. The replica does not know it.
    rules = "on >m ~* +psync +replconf +info +time +@read +@connection"
    old.client.execute_command("ACL", "SETUSER", "mover", *rules.split())
    limited_url, limited_target = old.url.replace("//", "//mover:m@"), Kvorum(world, 1)
    limited_flags = ("--flush", "--spool", world.path("spool"))
    world.importer(limited_url, limited_target, *limited_flags, "--once").finish(EQUAL)
    limited = world.importer(limited_url, limited_target, *limited_flags)
    importer = world.importer(old.url, target)
    limited.expect(IN_STEP)
    importer.expect(IN_STEP)
    replaced = f"127.0.0.1:{group.fail_over().port} has replaced 127.0.0.1:{old.port}"
    importer.press_enter()
    assert EQUAL not in importer.finish(replaced, "Sentinels watch the source", code=1)
    assert EQUAL not in world.importer(old.url, target, "--flush", "--once").finish(replaced, code=1)
    limited.press_enter()
    assert EQUAL not in limited.finish("may have replaced", code=1)
    assert EQUAL not in world.importer(limited_url, limited_target, *limited_flags, "--once").finish("may have replaced", code=1)


def names_and_passwords(world: World) -> None:
    """Each mistake names its remedy."""
    settings = "requirepass watch\nsentinel monitor other 127.0.0.1 1 2"
    group, target = Group(world, replicas=0, sentinel_settings=settings), Kvorum(world, 1)
    group.await_all(password="watch")

    def run(url: str, *flags: Any, password: str = "") -> Process:
        words = ["import", "--from", url, "--to", target.address, "--once", *flags]
        return world.kvorum(*words, env={"KVORUM_SOURCE_SENTINEL_PASSWORD": password})

    run(group.url, "--sentinel-master", NAME).finish("set KVORUM_SOURCE_SENTINEL_PASSWORD", code=1)
    run(group.url, password="wrong").finish("KVORUM_SOURCE_SENTINEL_PASSWORD", code=1)
    run(group.url, password="watch").finish(NAME, "other", "choose one of these with --sentinel-master", code=1)
    run(group.servers[0].url, "--sentinel-master", NAME).finish("is not a Sentinel", code=1)
    run(group.url, "--sentinel-master", NAME, password="watch").finish(EQUAL)
