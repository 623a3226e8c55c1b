"""arq. It needs an older redis-py, so it has an environment of its own."""

import asyncio
import logging

import arq
import job
from arq.connections import RedisSettings

settings = RedisSettings.from_dsn(job.URL)


async def run(_context, name):
    await asyncio.to_thread(job.run, name)


async def unfinished(jobs):
    results = [await sent.result_info() for sent in jobs]
    return sum(not (result and result.success) for result in results)


if job.IS_WORKER:
    logging.basicConfig()
    arq.Worker([run], redis_settings=settings).run()
else:
    call = asyncio.Runner().run
    pool = call(arq.create_pool(settings))
    job.produce(lambda name: call(pool.enqueue_job("run", name)), lambda jobs: call(unfinished(jobs)))
