"""A mixed workload by redis-py's RedisCluster: `redis_py_mixed.py HOST PORT SECONDS`.

What an application sees is what counts: any exception ends it, and so does any value that is not what was written. Prints one line at
the end. With 0 seconds it works until its standard input is closed.
"""

import sys
import threading
import time
import traceback

import redis
from redis.cluster import RedisCluster

THREADS = 4


def work(client, thread, over, done):
    counters = [f"py:{thread}:counter:{n}" for n in range(8)]
    expected = dict.fromkeys(counters, 0)
    n = 0
    while not over.is_set():
        n += 1
        key = f"py:{thread}:{n % 50}"
        assert client.set(key, n, ex=1000)
        assert int(client.get(key)) == n
        counter = counters[n % len(counters)]
        expected[counter] += 1
        assert client.incr(counter) == expected[counter], counter
        tag = f"{{py:{thread}:{n % 7}}}"
        assert client.mset({f"{tag}a": n, f"{tag}b": n})
        assert client.mget(f"{tag}a", f"{tag}b", f"{tag}c") == [str(n), str(n), None]
        if n % 10 == 0:
            # Two pipelines: when another thread learns of a new leader meanwhile, redis-py sends the commands of one pipeline for
            # the same key to different servers, and repeats only those that were redirected.
            pipe = client.pipeline()
            for i in range(10):
                pipe.set(f"py:{thread}:pipe:{i}", n)
            assert pipe.execute() == [True] * 10
            for i in range(10):
                pipe.get(f"py:{thread}:pipe:{i}")
            read = pipe.execute()
            assert read == [str(n)] * 10, f"{n} was written, but read {read}"
        if n % 20 == 0:
            assert client.delete(key) == 1
            assert client.exists(key) == 0
    assert {counter: int(client.get(counter) or 0) for counter in counters} == expected
    done[thread] = n


def main(host, port, seconds):
    client = RedisCluster(host=host, port=port, decode_responses=True)
    over = threading.Event()
    done, failed = {}, []

    def guarded(thread):
        try:
            work(client, thread, over, done)
        except BaseException as error:
            at = next(frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "work")
            failed.append(f"thread {thread}: {type(error).__name__}: {error}, at {at.line!r}")

    threads = [threading.Thread(target=guarded, args=(thread,)) for thread in range(THREADS)]
    for thread in threads:
        thread.start()
    if seconds:
        time.sleep(seconds)
    else:
        sys.stdin.read()
    over.set()
    for thread in threads:
        thread.join()
    if failed:
        sys.exit("\n".join(failed))
    print(f"redis-py {redis.__version__}: {sum(done.values())} rounds, no error: ok")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
