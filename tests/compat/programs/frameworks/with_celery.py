"""Celery, with the database as broker and result backend."""

import job
from celery import Celery

app = Celery(broker=job.URL, backend=job.URL)
if job.RECOVERS:
    app.conf.update(task_acks_late=True, broker_transport_options={"visibility_timeout": 1})
task = app.task(job.run)

if job.IS_WORKER:
    app.worker_main(["worker", "--concurrency=2"])
else:
    job.produce(task.delay, lambda results: sum(not result.successful() for result in results))
