"""A mixed workload by redis-py's RedisCluster: `redis_py_mixed.py HOST PORT`.

What an application sees is what counts: any exception ends it, and so does any value that is not what was written.
For each line on standard input, it prints a line when every thread has made progress. It ends when its input does.
"""

import random
import sys
import threading
import traceback

import redis
from redis.cluster import RedisCluster
from waiting import wait

THREADS = 4
# In this many rounds a thread sends each kind of command.
ROUNDS = 20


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
        done[thread] = n
    assert {counter: int(client.get(counter) or 0) for counter in counters} == expected


def main(host, port):
    # For the jitter and the choice of nodes in redis-py.
    random.seed(1)
    client = RedisCluster(host=host, port=port, decode_responses=True)
    over = threading.Event()
    done, failed = dict.fromkeys(range(THREADS), 0), []

    def guarded(thread):
        try:
            work(client, thread, over, done)
        except BaseException as error:
            at = next(frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "work")
            failed.append(f"thread {thread}: {type(error).__name__}: {error}, at {at.line!r}")

    threads = [threading.Thread(target=guarded, args=(thread,), daemon=True) for thread in range(THREADS)]
    for thread in threads:
        thread.start()
    for _ in sys.stdin:
        before = done.copy()
        wait("progress", lambda before=before: failed or all(done[n] >= before[n] + ROUNDS for n in before))
        if failed:
            break
        print("progress", flush=True)
    over.set()
    for thread in threads:
        thread.join()
    if failed:
        sys.exit("\n".join(failed))
    print(f"redis-py {redis.__version__}: {sum(done.values())} rounds, no error: ok")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
