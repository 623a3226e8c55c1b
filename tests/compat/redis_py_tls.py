"""redis-py with TLS and a user. Writes once, and again for each line of standard input.

Arguments: the authority's file, `cluster` or `sentinel`, and the ports.
"""

import sys

import redis
from waiting import wait

authority, mode, *ports = sys.argv[1:]
access = {"ssl": True, "ssl_ca_certs": authority, "username": "app", "password": "pw", "socket_timeout": 5}
addresses = [("127.0.0.1", int(port)) for port in ports]
if mode == "cluster":
    client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*address) for address in addresses], **access)
else:
    client = redis.Sentinel(addresses, sentinel_kwargs=access).master_for("mymaster", **access)


def increment():
    try:
        return client.incr("{b}py")
    except (redis.ConnectionError, redis.TimeoutError, redis.exceptions.ClusterError):
        raise
    except redis.RedisError as error:
        raise AssertionError("a failover does not explain this error") from error


def write():
    wait("a write", increment)
    try:
        client.get("forbidden")
    except redis.exceptions.NoPermissionError:
        print("written", flush=True)
    else:
        print("no rights were checked", flush=True)


write()
for _ in sys.stdin:
    write()
