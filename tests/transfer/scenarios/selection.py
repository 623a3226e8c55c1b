"""Import with --match, --db and --prefix: the target's other keys stay as they are."""

from pathlib import Path

from dataset import LIBRARY, send
from disturbances import Relay
from processes import Kvorum, Redis, World, connect, wait


def strings(target: Kvorum, db: int = 0) -> dict[str, str]:
    return {key.decode(): leader.get(key).decode() for leader in target.leaders(db) for key in leader.keys("*")}


def write_aof(world: World, *commands: str) -> Path:
    def encoded(words: list[str]) -> str:
        return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)

    path = world.path("aof")
    path.write_bytes("".join(encoded(command.split()) for command in commands).encode())
    return path


def files(world: World) -> None:
    """Databases of an RDB file or AOF are merged into a cluster that has other keys."""
    source = Redis(world, "--databases", 100, "--appendonly", "yes", "--appendfsync", "always")
    target = Kvorum(world, 1, shards=2)
    target.ask("SET", "user:1", "mine")
    send(connect(source.port, db=99), *(f"SET user:old:{n} x" for n in range(1000)), "FLUSHALL")
    send(connect(source.port, db=99), "MSET user:1 a user:2 b other c", "RENAME user:2 archived", "APPEND user:1 z")
    send(source.client, "SET user:3 x", "FLUSHDB", "SET user:4 x")
    source.client.execute_command("FUNCTION", "LOAD", LIBRARY)
    rdb = source.save()
    flags = ["--db", "99:0", "--match", "user:*"]
    world.importer(rdb, target, *flags, "--flush").finish("--flush cannot be combined", code=1)
    world.importer(rdb, target, *flags).finish("1 key inside the selection", code=1)
    world.importer(rdb, target, *flags, "--prefix", "rdb:").finish("Imported 1 key")
    world.importer(source.dir / "appendonlydir", target, *flags, "--prefix", "*").finish("Imported")
    assert strings(target) == {"user:1": "mine", "rdb:user:1": "az", "*user:1": "az"}
    assert not target.ask("FUNCTION", "LIST")
    world.importer(rdb, target, "--db", 5, "--functions").finish("Imported 0 keys")
    assert target.ask("FCALL", "price", 0) == 42


def commands(world: World) -> None:
    """Commands for whole databases stay inside the selection, also in a transaction and after a restart."""
    target = Kvorum(world, 1)
    target.ask("SET", "mine", "0")
    swap = write_aof(world, "SET old x", "FLUSHALL", "SET a 1", "SET b 2", "MOVE b 63", "SWAPDB 0 63")
    world.importer(swap, target, "--db", "0:1").finish("SWAPDB", "outside the selection", code=1)
    world.importer(swap, target, "--db", "0:1,63:2").finish("Imported")
    imported = target.leaders(db=1)[0]
    assert imported.set("late", 1, pxat=1) and not imported.exists("late"), "import-mode is still on"
    limited = Kvorum(world, 1)
    send(limited.leaders()[0], "ACL SETUSER mover on >pw ~* +@all -config")
    renewed = write_aof(world, "SET k v PXAT 1", "PERSIST k")
    world.importer(renewed, limited, "--user", "mover", "--pass", "pw").finish("needs CONFIG SET", code=1)
    transaction = write_aof(world, "SET a 1", "MULTI", "RENAME a b", "FLUSHALL", "SET c 3", "EXEC")
    world.importer(transaction, target, "--prefix", "*").finish("Imported")

    relay = Relay(world, target.leader_port(0))
    relay.word_to_hold = b"UNLINK"
    aof = write_aof(world, "INCR gone", "INCR n", "FLUSHALL", "INCR n")
    importer = world.kvorum("import", "--from", aof, "--to", f"127.0.0.1:{relay.port}", "--prefix", "p:")
    wait("the flush", lambda: importer.check_alive() and relay.held)
    importer.kill()
    for other in ([], ["--prefix", "m"]):
        world.importer(aof, target, *other).finish("with other --match", code=1)
    world.importer(aof, target, "--prefix", "p:").finish("Resuming", "Imported")
    assert [strings(target, db) for db in range(3)] == [{"mine": "0", "*c": "3", "p:n": "1"}, {"b": "2"}, {"a": "1"}]
