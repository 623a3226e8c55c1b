"""Dramatiq, whose script uses undeclared keys."""

import logging
import signal

import dramatiq
import job
from dramatiq.brokers.redis import RedisBroker

recovery = {"heartbeat_timeout": 1000, "maintenance_chance": 1_000_000} if job.RECOVERS else {}
broker = RedisBroker(url=job.URL, **recovery)
actor = dramatiq.actor(job.run, broker=broker)

if job.IS_WORKER:
    logging.basicConfig()
    dramatiq.Worker(broker, worker_threads=2).start()
    signal.pause()
else:
    job.produce(actor.send, lambda _: broker.do_qsize(actor.queue_name))
