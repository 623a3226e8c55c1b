"""BullMQ for Python, whose scripts use undeclared keys."""

import asyncio

import job
from bullmq import Queue, Worker


async def work():
    async def run(message, _token):
        await asyncio.to_thread(job.run, message.name)

    await Worker("jobs", run, {"connection": job.URL, "concurrency": 2, "autorun": False}).run()


call = asyncio.Runner().run
if job.IS_WORKER:
    call(work())
else:
    queue = Queue("jobs", {"connection": job.URL})
    job.produce(lambda name: call(queue.add(name, {})), lambda sent: len(sent) - call(queue.getCompletedCount()))
