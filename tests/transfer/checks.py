"""The constants and assertions that scenarios share."""

import hashlib
import os
import random

import redis
from processes import Kvorum, Redis, World, wait

KEYS = int(os.environ.get("KVORUM_KEYS", "20000"))
IN_STEP = "The target is in step"
EQUAL = "source and target match"

noise = random.Random(1).randbytes


def assert_same(found: dict[str, str], expected: dict[str, str]) -> None:
    differing = {key: (found.get(key), expected.get(key)) for key in found | expected if found.get(key) != expected.get(key)}
    assert not differing, differing


def digest(clients: list[redis.Redis]) -> int:
    """DEBUG DIGEST, summed over shards. Each begins with the same hash of the database's number, and adds its keys by XOR."""
    digests = [int(client.execute_command("DEBUG", "DIGEST"), 16) for client in clients]
    empty_database = int(hashlib.sha1(hashlib.sha1(bytes(4)).digest()).hexdigest(), 16)
    total = empty_database
    for of_shard in filter(None, digests):
        total ^= of_shard ^ empty_database
    return total


def assert_cut_over(world: World, sources: list[Redis], target: Kvorum) -> None:
    """The target has the data of the source, and nothing of the import is left."""
    assert target.keys() == sum(source.client.dbsize() for source in sources)
    assert digest(target.leaders()) == digest([source.client for source in sources])
    wait("the end of import-mode", lambda: target.import_mode() == b"no")
    assert not (world.dir / "kvorum-import").exists()


def increments(target: Kvorum, tag: str = "") -> int:
    return sum(int(leader.get(key)) for leader in target.leaders() for key in leader.keys(f"{tag}counter:*"))
