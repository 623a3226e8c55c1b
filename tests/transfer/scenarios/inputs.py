"""Files and addresses in the forms that users have."""

import gzip
import json
import os
import shutil
from typing import Any

from checks import assert_same, digest, noise
from dataset import describe, send
from make_files import DATA
from object_stores import ObjectStore
from processes import Kvorum, Redis, World
from rdb import snapshot, string_key


def file_forms(world: World) -> None:
    """Padding, gzip, pipes, directories and newer headers give the same data as the plain file."""
    target = Kvorum(world, 1, shards=2)
    plain = (DATA / "redis-8.8/dump.rdb").read_bytes()
    expected = json.loads((DATA / "redis-8.8/expected.json").read_text())

    def check(source: Any, stdin: bytes = b"") -> None:
        importer = world.importer(source, target, "--flush")
        importer.child.communicate(stdin)
        importer.finish("Imported")
        assert_same(describe(target.leaders()), expected)

    check(world.file(plain + bytes(-len(plain) % 512)))
    check(world.file(gzip.compress((DATA / "redis-8.8/commands.aof").read_bytes())))
    check("-", stdin=plain + b"0f" * 20)
    check("/dev/stdin", stdin=gzip.compress(plain) + bytes(100))
    check(world.file(snapshot(b"\x6b\x41\x00\x79\x05" + plain[9:-9], version=15)))

    folder = world.path("data")
    shutil.copytree(DATA / "redis-8.8/appendonlydir", folder / "appendonlydir")
    check(folder)
    (folder / "dump.rdb").write_bytes(plain)
    world.importer(folder, target, "--flush").finish("specify the one", code=1)
    shutil.rmtree(folder / "appendonlydir")
    (folder / "temp-17.rdb").write_bytes(plain[:100])
    (folder / "redis.conf").write_text("port 6379\n")
    check(folder)

    for content, cause in (
        (plain + plain, "after the end of the snapshot"),
        (gzip.compress(plain)[:-3], "gzip"),
        (snapshot(b"\x6c\x3f"), "opcode 108"),
        (snapshot(string_key(b"cut", b"x" * 50))[:-30], '(key "cut")'),
        (b"*2\r\n$4\r\nINCR\r\n$1", "redis-check-aof --fix"),
    ):
        world.importer(world.file(content), target, "--flush").finish(cause, code=1)
    assert_same(describe(target.leaders()), expected)

    # The files of two shards, of which one has no extension.
    shards = world.path("shards")
    shards.mkdir()
    (shards / "0.rdb").write_bytes(snapshot(string_key(b"{t}a", b"1")))
    (shards / "1").write_bytes(gzip.compress(snapshot(string_key(b"{t}b", b"2"))))
    world.importer(shards, target, "--flush").finish("Imported 2 keys")
    world.importer(shards, target, "--flush", "--from", DATA / "redis-8.8/dump.rdb").finish("Imported")
    stale = world.file(snapshot(string_key(b"{t}a", b"0")))
    world.importer(shards, target, "--flush", "--from", stale).finish('"{t}a" is also in', code=1)
    world.importer(shards, target, "--flush", "--from", DATA / "redis-8.8/commands.aof").finish("only RDB", code=1)
    assert target.keys() == len(expected) + 2

    for scheme in ("s3", "az"):
        store = ObjectStore(world, scheme)
        store.objects.update({f"export/{file.name}": file.read_bytes() + bytes(512) for file in shards.iterdir()})
        for path, text, code in ("", "2 keys", 0), ("/export", "2 keys", 0), ("/export/1", "1 key", 0), ("/x", "no RDB", 1):
            words = ("--from", store.url + path, "--to", target.address, "--flush")
            world.kvorum("import", *words, env=store.env).finish(text, code=code)

    old = Redis(world, "--appendonly", "yes", "--appendfsync", "always", program=os.environ["REDIS6"])
    send(old.client, "HSET h a 1", "RPUSH l a 1", "ZADD z 1.5 a", "SADD s 1", "XADD x 1-1 a b", "XGROUP CREATE x g 0")
    old.rewrite_aof()
    send(old.client, "XREADGROUP GROUP g c STREAMS x >", "SETEX t 100000 a")
    for source in (old.dir / "appendonly.aof", old.save()):
        world.importer(source, target, "--flush").finish("Imported")
        assert digest(target.leaders()) == digest([old.client])

    large = noise(2 << 20)
    words = ("--from", world.file(snapshot(string_key(b"large", large))), "--to", target.address, "--flush")
    world.kvorum("import", *words, env={"TMPDIR": os.fspath(world.path("missing"))}).finish("Imported 1 key")
    assert target.ask("GET", "large") == large


def addresses(world: World) -> None:
    """Connection strings and a cluster-mode endpoint work, and no output has the password."""
    password = "sesame+c/De9="
    port = world.port()
    endpoint = f"127.0.0.1:{port}"
    target = Kvorum(world, 1, shards=2, more_flags=("--endpoint-port", port))
    source = Redis(world)
    server = f"127.0.0.1:{source.port}"

    def run(address: str, text: str, code: int = 0, to: str = endpoint) -> None:
        importer = world.kvorum("import", "--from", address, "--to", to, "--once", "--flush")
        assert "sesame" not in importer.finish(text, code=code)

    send(source.client, "MSET a 1 b 2", f"CONFIG SET requirepass {password}")
    run(f"{server},password={password},ssl=False,abortConnect=False", "2 keys")
    run(server, "KVORUM_SOURCE_PASSWORD", code=1)
    run(f"{source.url}?password=sesame", "WRONGPASS", code=1)
    run(f"{server},pasword={password}", "option 1", code=1)
    run(server, "HOST:PORT", code=2, to=f"{endpoint},password={password}")
    run(endpoint, "is the target", code=1)
    without_auth = Redis(world, "--rename-command", "AUTH", "")
    run(f"127.0.0.1:{without_auth.port},password={password}", "unknown command", code=1)
    assert [leader.dbsize() for leader in target.leaders()] == [1, 1]
    world.kvorum("export", "--from", endpoint, "--to", "out.rdb").finish("2 keys")
