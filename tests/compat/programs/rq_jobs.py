"""RQ: the settings of its workers (`rq worker -c rq_jobs`), the job, and, as a program, the producer."""

import collections

import jobs
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from rq import Queue
from rq import Retry as RetryJob
from rq.cli.helpers import get_redis_from_config

NEVER = Retry(NoBackoff(), 0)
QUICK = {"socket_timeout": 1, "socket_connect_timeout": 1, "retry": NEVER}
SENTINEL = {
    "INSTANCES": jobs.SENTINELS,
    "MASTER_NAME": jobs.MASTER,
    "SOCKET_TIMEOUT": 2,
    "CONNECTION_KWARGS": {"socket_connect_timeout": 1, "retry": NEVER},
    "SENTINEL_KWARGS": QUICK,
}


def rescuer(queue):
    seen = collections.Counter()

    def rescue(missing):
        """Starts jobs again that a worker took and never got, because the reply was cut off, and jobs that failed.

        RQ keeps the first kind in a list of their own, which its workers look through every ten minutes, or counts them as started until their
        time is over.
        """
        count = 0
        for number in missing:
            name = f"job-{number}"
            if name in queue.intermediate_queue.get_job_ids() + queue.started_job_registry.get_job_ids():
                # A worker may be about to start it, or work on it.
                seen[name] += 1
                if seen[name] < 10:
                    continue
                seen[name] = 0
                queue.intermediate_queue.remove(name)
                queue.enqueue_job(queue.fetch_job(name))
                count += 1
            elif name in queue.failed_job_registry.get_job_ids():
                queue.failed_job_registry.requeue(name)
                count += 1
        return count

    return rescue


def main():
    queue = Queue("jobs", connection=get_redis_from_config({"SENTINEL": SENTINEL}))

    def send(number):
        # A job that was interrupted by a lost connection is started again.
        queue.enqueue(jobs.note, number, job_id=f"job-{number}", retry=RetryJob(max=3))

    jobs.produce(send, (redis.RedisError, OSError), rescuer(queue))


if __name__ == "__main__":
    main()
