"""redis-py with TLS and a user. Writes once, and again for each line of standard input.

Arguments: the authority's file, `cluster` or `sentinel`, and the ports.
"""

import sys
import time

import redis

authority, mode, *ports = sys.argv[1:]
access = {"ssl": True, "ssl_ca_certs": authority, "username": "app", "password": "pw", "socket_timeout": 5}
addresses = [("127.0.0.1", int(port)) for port in ports]
if mode == "cluster":
    client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*address) for address in addresses], **access)
else:
    client = redis.Sentinel(addresses, sentinel_kwargs=access).master_for("mymaster", **access)


def write():
    deadline = time.monotonic() + 20
    while True:
        try:
            client.incr("{b}py")
            break
        except (redis.ConnectionError, redis.TimeoutError, redis.exceptions.ClusterError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
    try:
        client.get("forbidden")
    except redis.exceptions.NoPermissionError:
        print("written", flush=True)
    else:
        print("no rights were checked", flush=True)


write()
for _ in sys.stdin:
    write()
