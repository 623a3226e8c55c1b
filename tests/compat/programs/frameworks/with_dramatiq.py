"""Dramatiq, whose script uses undeclared keys."""

import logging
import signal

import dramatiq
import job
from dramatiq.brokers.redis import RedisBroker

broker = RedisBroker(url=job.URL)
actor = dramatiq.actor(job.run, broker=broker)

if job.IS_WORKER:
    logging.basicConfig()
    dramatiq.Worker(broker, worker_threads=2).start()
    signal.pause()
else:
    job.produce(actor.send, lambda _: broker.do_qsize(actor.queue_name))
