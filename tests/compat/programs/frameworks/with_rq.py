"""RQ, whose workers fork for each job."""

import job
from redis import Redis
from rq import Queue
from rq.worker_pool import WorkerPool

queue = Queue(connection=Redis.from_url(job.URL))

if __name__ == "__main__" and job.IS_WORKER:
    WorkerPool([queue], connection=queue.connection, num_workers=2).start()
elif __name__ == "__main__":
    job.produce(lambda name: queue.enqueue(job.run, name), lambda sent: len(sent) - queue.finished_job_registry.count)
