"""A primary and its standby, while their store is slow, read-only, replicated or down."""

import json
import os
import re
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import redis
from object_stores import ObjectStore, Request
from processes import Process, World, connect, wait

IS_FULL = os.environ.get("KVORUM_FULL") == "1"
MANUAL = Path(__file__).resolve().parents[3] / "docs"


class Site:
    """One server. It has a port of its own to the bucket, so that a fault can affect only this site."""

    def __init__(self, world: World, objects: dict[str, bytes]) -> None:
        self.world = world
        self.store = ObjectStore(world, "s3")
        self.store.objects = objects
        self.port = world.hundred_ports()
        self.endpoint = world.port()
        self.env = self.store.env | {"KVORUM_BASE_PORT": str(self.port)}
        self.home = world.path("site")
        self.home.mkdir()
        self.config = self.home / "kvorum.toml"
        self.process: Process

    def start(self, is_standby: bool = False, archives: bool = True) -> None:
        lines = ["standalone = true", "sentinel-port = 0", 'dir = "data"', 'disk-reserve-bytes = "128mb"']
        lines += [f"endpoint-port = {self.endpoint}"]
        lines += [f'backup-to = "{self.store.url}"', "backup-log = true"] * archives
        lines += [f'restore-from = "{self.store.url}"', "standby = true"] * is_standby
        self.config.write_text("\n".join(lines))
        self.restart()

    def restart(self) -> None:
        self.process = self.world.kvorum("server", "--config", self.config, env=self.env)
        wait("the server", lambda: self.process.check_alive() and connect(self.port).execute_command("ECHO", "up"))

    def wipe(self) -> None:
        self.process.kill()
        shutil.rmtree(self.home / "data")

    def run(self, words: str) -> Process:
        return self.world.kvorum(*words.split(), "--server", f"127.0.0.1:{self.port + 98}")

    def says(self, words: str, text: str) -> None:
        def has_text() -> bool:
            command = self.run(words)
            command.child.wait()
            return text in " ".join(command.output().split())

        wait(f"{text!r} in `{words}`", has_text)

    def row(self) -> Any:
        time.sleep(0.2)
        return json.loads(self.run("standby status --json").finish())["standby"][0]

    def reply(self, *command: Any) -> Any:
        """The text of an error, or the value."""
        try:
            return connect(self.endpoint).execute_command(*command)
        except redis.ResponseError as error:
            return str(error)

    def await_writes(self) -> None:
        wait("a write", lambda: self.reply("SET", "probe", 1) == b"OK")

    def await_demotion(self) -> None:
        wait("READONLY", lambda: "demoted" in str(self.reply("SET", "probe", 1)))


def start_sites(world: World, standby_objects: dict[str, bytes] | None = None, archives: bool = True) -> list[Site]:
    """With its own objects, the standby reads a replica of the bucket, which gets each upload at once."""
    objects: dict[str, bytes] = {}
    primary = Site(world, objects)
    standby = Site(world, objects if standby_objects is None else standby_objects)
    if standby_objects is not None:
        primary.store.fault = replicate(standby_objects, lambda _: True)
    begin(primary, standby, archives)
    return [primary, standby]


def begin(primary: Site, standby: Site, archives: bool = True) -> None:
    primary.start()
    wait("the first write", lambda: primary.reply("MSET", "a", 1, "probe", 1) == b"OK")
    standby.start(is_standby=True, archives=archives)
    wait("the standby", lambda: standby.row()["keys"] == 2)


def replicate(objects: dict[str, bytes], arrives: Callable[[str], bool]) -> Callable[[Request], int]:
    def copy(request: Request) -> int:
        if request.command == "PUT" and arrives(request.name):
            objects[request.name] = request.body
        return 0

    return copy


def read_only(request: Request) -> int:
    return 403 if request.command == "PUT" else 0


def decisions(site: Site) -> list[str]:
    return [name for name in list(site.store.objects) if re.search(r"/decisions/\d+$", name)]


def interrupt(site: Site, words: str, victim: Site | None, delay_seconds: float) -> None:
    """Kills the victim or else the command while the decision is uploaded. That arrives after the delay."""
    is_sent = threading.Event()
    may_arrive = threading.Event()

    def hold(request: Request) -> int:
        if request.command == "PUT" and re.search(r"/decisions/\d+$", request.name):
            is_sent.set()
            may_arrive.wait()
        return 0

    site.store.fault = hold
    command = site.run(words)
    wait("the upload", lambda: is_sent.is_set() or not command.check_alive())
    if victim:
        victim.process.kill()
        command.finish("the outcome is unknown, and repeating the command is safe", code=1)
        shutil.rmtree(victim.home / "data/staged-restore", ignore_errors=True)
        victim.restart()
    command.kill()
    threading.Timer(delay_seconds, may_arrive.set).start()


def interruptions(world: World) -> None:
    """An undo or a promotion whose decision arrives completes by itself, whoever was killed."""
    primary, standby = start_sites(world)
    value = 1
    for delay_seconds, kills_server in [(0, True), (0, False), (12, True), (12, False)][: 4 if IS_FULL else 1]:
        primary.run("cluster demote").finish()
        interrupt(primary, "cluster demote --undo", primary if kills_server else None, delay_seconds)
        primary.await_writes()
        primary.run("cluster demote").finish()
        interrupt(standby, "standby promote", standby if kills_server else None, delay_seconds)
        standby.await_writes()
        value += 1
        assert standby.reply("INCR", "a") == value
        primary.run("cluster demote --undo").finish("no changes made", "was replaced", code=1)
        primary.await_demotion()
        if IS_FULL:
            primary, standby = standby, primary
            standby.wipe()
            standby.start(is_standby=True)
            successor = re.findall(r"cluster (\w{32})", primary.run("standby promote").finish())[-1]
            standby.says("standby status", f"standby of cluster {successor}")


def abandoned_commands(world: World) -> None:
    """A command that is killed before its irrevocable step has no effect later, and a slow one waits."""
    primary, standby = start_sites(world)
    for site, words in [(primary, "cluster demote"), (standby, "standby promote --accept-data-loss")]:
        site.store.fault = lambda request: 503 * ("decisions" in request.path)
        command = site.run(words)
        command.expect("503")
        command.kill()
        site.store.fault = lambda _: 0
    # Longer than the pause between two attempts of a request.
    time.sleep(4)
    assert (primary.reply("INCR", "a"), decisions(primary)) == (2, [])

    until = time.monotonic() + 6
    primary.store.fault = lambda request: 503 * ("decisions" in request.path and time.monotonic() < until)
    primary.run("cluster demote").finish("Its log archive has all earlier writes")


def obstacles(world: World) -> None:
    """A rehearsal is harmless, and a store that could not record a decision shows before it matters."""
    primary, standby = start_sites(world)
    rehearsal = standby.run("standby promote --dry-run")
    while rehearsal.child.poll() is None:
        assert primary.reply("SET", "probe", 1) == b"OK"
        time.sleep(0.02)
    rehearsal.finish("could be promoted")
    assert not decisions(primary)
    assert not (standby.home / "data/staged-restore").exists()
    standby.run("standby status").finish("No obstacle")

    primary.store.fault = read_only
    primary.run("cluster demote").finish("no changes made", "403", code=1)
    assert primary.reply("INCR", "a") == 2

    def overwrite(request: Request) -> int:
        del request.headers["If-None-Match"]
        return 0

    for fault, cause in [(read_only, "403"), (overwrite, "does not keep create-only uploads")]:
        standby.process.kill()
        standby.store.fault = fault
        standby.restart()
        standby.says("standby status", cause)
        standby.run("standby status").finish("obstacle to a promotion", code=4)
    standby.run("standby promote --dry-run").finish("could still fail", code=1)


def replica(world: World) -> None:
    """A replica of the bucket needs consent. Its late objects delay the standby, and its lost ones limit a promotion."""
    primary, standby = start_sites(world, {})
    requests: list[str] = []

    def record(request: Request) -> int:
        requests.append(request.path)
        return 0

    standby.store.fault = record
    primary.store.fault = replicate(standby.store.objects, lambda name: "/segments/" not in name)
    primary.reply("SET", "late", 1)
    wait("a missing segment", lambda: standby.row()["missing"])
    standby.store.objects.update(primary.store.objects.copy())
    primary.store.fault = replicate(standby.store.objects, lambda _: True)
    wait("the late key", lambda: standby.row()["keys"] == 3)
    assert not [path for path in requests if ".snapshot" in path]

    primary.run("cluster demote").finish()
    standby.run("standby promote").finish("no changes made", "different buckets", code=1)
    standby.says("standby status", "Both sites must use one bucket")
    primary.run("cluster demote --undo").finish()

    primary.store.fault = replicate(standby.store.objects, lambda name: "/segments/" not in name)
    wait("a write", lambda: primary.reply("SET", "lost", 1) == b"OK")
    wait("a hole", lambda: standby.row()["missing"])
    primary.process.kill()
    standby.process.kill()
    standby.restart()
    standby.run("standby promote --accept-data-loss").finish("left out", "is ready")
    assert standby.reply("MGET", "late", "lost") == [b"1", None]


def idle_listings(world: World) -> None:
    """An idle standby lists its store once in each round, and a few times a minute besides."""
    _, standby = start_sites(world)
    wait("the echo", lambda: any("/seen-" in name for name in list(standby.store.objects)))
    listings: list[str] = []

    def record(request: Request) -> int:
        if "list-type" in request.query and "continuation-token" not in request.query:
            listings.append(request.query.get("prefix", ""))
        return 0

    standby.store.fault = record
    wait("twenty rounds", lambda: sum(prefix.endswith("/marks/") for prefix in listings) >= 20)
    assert len(listings) <= 24, listings


def overrides(world: World) -> None:
    """Both sites can go on without the store, and record that when it returns."""
    primary, standby = start_sites(world)
    override = "--without-archive --accept-data-loss"
    primary.run("cluster demote").finish()
    primary.store.fault = lambda _: 403
    primary.run(f"cluster demote --undo {override}").finish("accepts writes again")
    primary.await_writes()
    primary.run("cluster demote").finish("no changes made", code=1)
    primary.store.fault = lambda _: 0
    wait("the recorded undo", lambda: len(decisions(primary)) == 1)

    standby.store.fault = lambda _: 403
    standby.run(f"standby promote {override}").finish("is ready")
    assert standby.reply("INCR", "a") == 2
    standby.run("cluster demote").finish("has not recorded that yet", code=1)
    standby.store.fault = lambda _: 0
    primary.await_demotion()
    primary.run(f"cluster demote --undo {override}").finish("was promoted", code=1)


def conflict(world: World) -> None:
    """A standby that was promoted without the store finds that another one was promoted with it."""
    primary, first = start_sites(world, archives=False)
    second = Site(world, primary.store.objects)
    second.start(is_standby=True, archives=False)
    wait("the second standby", lambda: second.row()["keys"] == 2)
    second.store.fault = lambda _: 403
    first.run("standby promote --accept-data-loss").finish()
    second.run("standby promote --accept-data-loss --without-archive").finish()
    second.store.fault = lambda _: 0
    second.says("cluster status", "Another cluster continues the same data")


def empty_servers(world: World) -> None:
    """Neither a site that returns without its disks, nor a standby without its settings, creates a cluster."""
    primary, standby = start_sites(world)
    standby.process.kill()
    standby.start(archives=False)
    standby.run("cluster status").finish("belonged to a standby", "standby = true", code=1)
    world.kvorum("cluster", "create", "--servers", f"127.0.0.1:{standby.port + 98}", "--shards", 1).finish()
    wait("a PING that succeeds", lambda: standby.reply("PING") == b"PONG")
    primary.wipe()
    primary.start()
    primary.says("cluster status", "will not create a cluster")
    wait("a failing PING", lambda: "will not create one" in str(primary.reply("PING")))

    primary.process.kill()
    primary.store.fault = lambda _: 403
    primary.restart()
    primary.await_writes()
    primary.store.fault = lambda _: 0
    primary.says("cluster status", "This cluster started empty")


def lost_successor(world: World) -> None:
    """Follows "The successor is lost" in the manual."""
    primary, standby = start_sites(world, archives=False)
    primary.reply("INCR", "a")
    primary.run("cluster demote").finish()
    standby.run("cluster demote").finish("This server is a standby", code=1)
    standby.run("standby promote").finish()
    standby.wipe()
    primary.says("cluster status", "The successor is lost")
    primary.run("cluster demote").finish("Its standby is already promoted")
    world.kvorum("export", "--from", f"127.0.0.1:{primary.endpoint}", "--to", world.path("rdb")).finish("Wrote 2 keys")

    manual = (MANUAL / "recover/sites.md").read_text()
    command = manual.split("<!-- restore the newest data -->")[1].split("kvorum restore")[1].split("```")[0]
    command = command.replace("az://backups/kvorum", primary.store.url)
    command = command.replace("/etc/kvorum/kvorum.toml", str(primary.config))
    primary.wipe()
    world.kvorum("restore", *command.split(), env=primary.env).finish()
    primary.restart()
    primary.await_writes()
    assert (primary.reply("INCR", "a"), primary.reply("PING")) == (3, b"PONG")

    standby.start(is_standby=True)
    primary.says("cluster demote", "Its log archive has all earlier writes")
    standby.says("standby promote", "is ready")
    assert standby.reply("INCR", "a") == 4
