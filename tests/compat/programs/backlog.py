"""A backlog of jobs for RQ, Celery or BullMQ: `backlog.py QUEUE JOBS` fills it, and reports until workers have run it.

`backlog.py bullmq-worker` is a worker of BullMQ. The other queues have their own programs.
"""

import asyncio
import sys
import time

import jobs
import redis
from redis.asyncio.sentinel import Sentinel
from waiting import TIMEOUT_SECONDS

# Seconds without progress after which a job that the queue may lose counts as lost.
LOST_AFTER = 5
AT_ONCE = 1000


def slices(count):
    return [range(first, min(first + AT_ONCE, count)) for first in range(0, count, AT_ONCE)]


def fill_rq(count):
    import rq_jobs
    from rq import Queue, Retry
    from rq.cli.helpers import get_redis_from_config

    queue = Queue("jobs", connection=get_redis_from_config({"SENTINEL": rq_jobs.SENTINEL}))
    options = {"result_ttl": 0, "retry": Retry(max=3)}
    for numbers in slices(count):
        queue.enqueue_many([Queue.prepare_data(jobs.note, (n,), job_id=f"job-{n}", **options) for n in numbers])
        yield numbers.stop
    return rq_jobs.rescuer(queue), 0


def fill_celery(count):
    import celery_jobs

    with celery_jobs.app.producer_or_acquire() as producer:
        for numbers in slices(count):
            for n in numbers:
                celery_jobs.note.apply_async((n,), producer=producer)
            yield numbers.stop
    # Its worker takes a job before it notes that it has it.
    return celery_jobs.rescue, 1


def bullmq_connection():
    sentinel = Sentinel(jobs.SENTINELS, sentinel_kwargs={"socket_timeout": 1})
    return sentinel.master_for(jobs.MASTER, decode_responses=True)


def fill_bullmq(count):
    from bullmq import Queue

    async def add(numbers):
        queue = Queue("jobs", {"connection": bullmq_connection()})
        await queue.addBulk([{"name": "note", "data": n, "opts": {"removeOnComplete": True}} for n in numbers])
        await queue.close()

    for numbers in slices(count):
        asyncio.run(add(numbers))
        yield numbers.stop
    # Its workers find stalled jobs by themselves.
    return (lambda _: 0), 0


async def work_for_bullmq():
    from bullmq import Worker

    async def note(job, _token):
        jobs.note(job.data)

    quick = {"lockDuration": 4000, "stalledInterval": 2000, "maxStalledCount": 5, "runRetryDelay": 200}
    worker = Worker("jobs", note, {"connection": bullmq_connection(), "concurrency": 32, "autorun": False, **quick})
    await worker.run()
    sys.exit("the worker has given up")


def reported(filling):
    """Prints the progress of a generator, and returns its result."""
    while True:
        try:
            print(f"progress: {next(filling)} queued", flush=True)
        except StopIteration as end:
            return end.value


def main(name, count):
    open(jobs.RAN, "a", encoding="ascii").close()
    rescue, may_lose = reported({"rq": fill_rq, "celery": fill_celery, "bullmq": fill_bullmq}[name](count))
    print("progress: filled", flush=True)
    began = progressed = time.monotonic()
    missing = set(range(count))
    while missing:
        time.sleep(0.05 + count / 100_000)
        before, missing = len(missing), missing - jobs.ran().keys()
        print(f"progress: {count - len(missing)} ran", flush=True)
        idle = time.monotonic() - progressed
        if len(missing) < before:
            progressed = time.monotonic()
        elif idle > TIMEOUT_SECONDS or (idle > LOST_AFTER and len(missing) <= may_lose):
            break
        elif len(missing) <= 20:
            try:
                rescue(missing)
            except (redis.RedisError, OSError) as error:
                print(f"rescue: {error}", flush=True)
    assert len(missing) <= may_lose, f"{len(missing)} jobs did not run, such as {min(missing)}"
    twice = sum(times - 1 for times in jobs.ran().values())
    print(f"progress: over after {progressed - began:.0f} s; {twice} ran twice, {len(missing)} lost: ok", flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "bullmq-worker":
        asyncio.run(work_for_bullmq())
    else:
        main(sys.argv[1], int(sys.argv[2]))
