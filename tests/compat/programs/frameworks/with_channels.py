"""The default layer of Django Channels. A job is a message to a channel, which the worker relays through a group."""

import asyncio

import job
from channels_redis.core import RedisChannelLayer

layer = RedisChannelLayer(hosts=[job.URL])


async def relay():
    while True:
        await layer.group_send("workers", await layer.receive("jobs"))


async def work():
    channel = await layer.new_channel()
    await layer.group_add("workers", channel)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(relay())
        while True:
            message = await layer.receive(channel)
            tasks.create_task(asyncio.to_thread(job.run, message["name"]))


call = asyncio.Runner().run
if job.IS_WORKER:
    call(work())
else:
    # The layer keeps no record of delivered messages.
    job.produce(lambda name: call(layer.send("jobs", {"type": "job", "name": name})), lambda _: 0)
