"""BullMQ with 1,000 delayed jobs that are due at once. One script moves them all, and another removes the queue."""

import asyncio
import time

import job
from bullmq import Queue, Worker

JOBS = 1000


async def main():
    queue = Queue("backlog", {"connection": job.URL})
    await queue.addBulk([{"name": str(n), "data": {}, "opts": {"delay": 1}} for n in range(JOBS)])
    assert (await queue.getJobCounts("delayed"))["delayed"] == JOBS
    time.sleep(0.01)
    ran, errors = [], []

    async def run(message, _token):
        ran.append(int(message.name))

    worker = Worker("backlog", run, {"connection": job.URL, "concurrency": 10})
    worker.on("error", lambda *error: errors.append(error))
    while not errors and await queue.getCompletedCount() < JOBS:
        print(f"{len(ran)} have run", flush=True)
        await asyncio.sleep(0.2)
    await worker.close()
    assert not errors, errors
    assert sorted(ran) == list(range(JOBS))
    await queue.obliterate()
    print("obliterated", flush=True)


asyncio.run(main())
