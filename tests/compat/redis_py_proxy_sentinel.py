"""redis-py's Sentinel at a proxy: `redis_py_proxy_sentinel.py MASTER PORT`.

It increments a counter without retries, so any error ends it. For each line on standard input, it prints `written` after
ten more increments.
"""

import sys
import threading
import time

from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel
from waiting import wait

name, port = sys.argv[1:]
master = Sentinel([("127.0.0.1", int(port))]).master_for(name, socket_timeout=60, retry=Retry(NoBackoff(), 0))
acknowledged = 0


def follow_input():
    for _ in sys.stdin:
        goal = acknowledged + 10
        wait("increments", lambda goal=goal: acknowledged >= goal)
        print("written", flush=True)


reader = threading.Thread(target=follow_input, daemon=True)
reader.start()
while reader.is_alive():
    assert master.incr("counter") == acknowledged + 1
    acknowledged += 1
    time.sleep(0.01)
