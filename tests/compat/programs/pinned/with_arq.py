"""arq. It needs an older redis-py, so it has an environment of its own."""

import asyncio
import logging

import arq
import job
from arq.connections import RedisSettings

settings = RedisSettings.from_dsn(job.URL)


async def run(_context, name):
    await asyncio.to_thread(job.run, name)


async def send(name):
    # A known limit: a migration between WATCH and EXEC aborts the transaction, which arq takes for a duplicate job ID.
    return await pool.enqueue_job("run", name) or await pool.enqueue_job("run", name)


async def unfinished(jobs):
    results = [await sent.result_info() for sent in jobs]
    return sum(not (result and result.success) for result in results)


if job.IS_WORKER:
    logging.basicConfig()
    arq.Worker([run], redis_settings=settings).run()
else:
    call = asyncio.Runner().run
    pool = call(arq.create_pool(settings))
    job.produce(lambda name: call(send(name)), lambda jobs: call(unfinished(jobs)))
