"""RQ, whose workers fork for each job."""

import time

import job
from redis import Redis
from rq import Queue, Retry
from rq.worker_pool import WorkerPool

queue = Queue(connection=Redis.from_url(job.URL))
retry = Retry(max=1) if job.RECOVERS else None

if __name__ == "__main__" and job.IS_WORKER:
    if job.RECOVERS:
        # A started job counts as abandoned after 90 seconds.
        queue.started_job_registry.cleanup(time.time() + 3600)
    WorkerPool([queue], connection=queue.connection, num_workers=2).start()
elif __name__ == "__main__":
    job.produce(
        lambda name: queue.enqueue(job.run, name, retry=retry),
        lambda sent: len(sent) - queue.finished_job_registry.count,
    )
