"""redis-py and django-redis with one address in front of several shards.

sharded_url.py plain URL     plain clients, on an empty cluster
sharded_url.py cluster URL   redis-py's cluster client, which must use no other address
"""

import sys

import django.conf
import django.core.cache
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from waiting import TIMEOUT_SECONDS

# Enough keys to reach every shard.
VALUES = {f"key:{number}": str(number) for number in range(50)}


def plain_client(url: str, protocol: int) -> None:
    client = redis.Redis.from_url(url, protocol=protocol, decode_responses=True, retry=Retry(NoBackoff(), 0))
    assert client.mset(VALUES)
    assert client.mget([*VALUES, "missing"]) == [*VALUES.values(), None]
    assert client.dbsize() == client.exists(*VALUES) == len(VALUES)
    assert sorted(client.scan_iter(count=7)) == sorted(client.keys()) == sorted(VALUES)

    pipeline = client.pipeline(transaction=False)
    for key in VALUES:
        pipeline.incr(key)
    assert pipeline.execute() == list(range(1, len(VALUES) + 1))
    decrement = client.register_script("return redis.call('DECR', KEYS[1])")
    assert [decrement([f"key:{number}"]) for number in range(10)] == list(range(10))
    with client.lock("lock"):
        assert not client.lock("lock").acquire(blocking=False)

    with client.pipeline() as transaction:
        transaction.watch("{user}:a")
        transaction.multi()
        transaction.incr("{user}:a")
        transaction.incr("{user}:b")
        assert transaction.execute() == [1, 1]
    assert client.rename("key:1", "renamed") and client.rename("renamed", "key:1")

    with client.pubsub() as subscriber:
        subscriber.subscribe(f"news:{protocol}")
        assert subscriber.get_message(timeout=TIMEOUT_SECONDS)["type"] == "subscribe"
        assert client.publish(f"news:{protocol}", "hello") == 1
        assert subscriber.get_message(timeout=TIMEOUT_SECONDS)["data"] == "hello"

    assert client.delete(*VALUES) == len(VALUES)
    assert client.flushall()
    assert client.dbsize() == 0


def django_cache(url: str) -> None:
    django.conf.settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url}})
    cache = django.core.cache.cache
    for key, value in VALUES.items():
        assert cache.set(key, value)
    assert cache.get_many(list(VALUES)) == VALUES
    assert sorted(cache.keys("key:*")) == sorted(cache.iter_keys("key:*")) == sorted(VALUES)
    assert cache.add("visits", 1)
    assert cache.incr("visits") == 2
    with cache.lock("lock"):
        assert cache.delete_many(["key:1", "key:2", "key:3"]) == 3

    # These two send MULTI, so their keys need a common hash tag.
    tagged = {"{page}:head": 1, "{page}:body": 2}
    cache.set_many(tagged)
    assert cache.get_many(list(tagged)) == tagged
    assert cache.delete_pattern("{page}:*") == 2

    cache.clear()
    assert cache.keys("*") == []


def cluster_client(url: str) -> None:
    client = redis.RedisCluster.from_url(url, decode_responses=True)
    client.mset_nonatomic(VALUES)
    assert client.mget_nonatomic(list(VALUES)) == list(VALUES.values())
    assert sorted(client.scan_iter()) == sorted(VALUES)
    assert client.delete(*VALUES) == len(VALUES)
    assert [f"redis://{node.name}" for node in client.get_nodes()] == [url]


def main(kind: str, url: str) -> None:
    if kind == "cluster":
        cluster_client(url)
    else:
        plain_client(url, protocol=2)
        plain_client(url, protocol=3)
        django_cache(url)
    print("ok")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
