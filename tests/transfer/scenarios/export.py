"""Export from Kvorum."""


import dataset
from checks import assert_same, digest, noise
from dataset import describe, send
from make_files import DATA
from processes import Kvorum, Process, Redis, World


def to_file(world: World) -> None:
    """Redis 7.0 loads an export, and an import of it gives the same data again."""
    source, cluster, standalone = Redis(world, *dataset.SETTINGS), Kvorum(world, 1, shards=3), Kvorum(world, 1)
    dataset.fill(source.client, has_field_deadlines=False)
    source.client.set("large", noise(3 << 20))
    world.importer(source.save(), cluster).finish()
    (folder := world.path("export")).mkdir()
    file = folder / "dump.rdb"

    def write(target: Kvorum, *flags: str) -> Process:
        return world.kvorum("export", "--from", target.address, "--to", file, *flags)

    write(cluster).finish("1 library", "Redis 7.0 format")
    written = file.read_bytes()
    write(cluster).finish("exists", code=1)
    assert list(folder.iterdir()) == [file] and file.read_bytes() == written
    loaded = Redis(world, folder=folder)
    assert_same(describe([loaded.client]), describe([source.client]))
    assert loaded.client.fcall("price", 0) == 42

    world.importer(DATA / "valkey-9.1/dump.rdb", cluster, "--flush").finish()
    write(cluster, "--replace").finish("Redis 7.4 format")
    world.importer(file, standalone).finish()
    assert_same(describe(standalone.leaders()), describe(cluster.leaders()))

    send(standalone.leaders(db=4)[0], "SET in-another-database 1")
    before = digest(standalone.leaders())
    write(standalone, "--replace").finish()
    world.importer(file, standalone, "--flush").finish()
    assert digest(standalone.leaders()) == before
