"""Celery: the application with its settings, and, as a program, the producer."""

import jobs
from celery import Celery
from kombu.exceptions import OperationalError
from redis.backoff import NoBackoff
from redis.retry import Retry

# What docs/develop/python.md recommends.
QUICK = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 1}
app = Celery("celery_jobs")
app.conf.broker_url = ";".join(f"sentinel://{host}:{port}" for host, port in jobs.SENTINELS)
app.conf.broker_transport_options = {"master_name": jobs.MASTER, "sentinel_kwargs": QUICK, "visibility_timeout": 3}
app.conf.broker_connection_retry_on_startup = True


@app.task(ignore_result=True)
def note(number):
    jobs.note(number)


def rescue(_):
    """Jobs that wait run by themselves. Those that a worker had noted before it failed wait for the visibility time-out."""
    with app.connection_for_read() as connection:
        channel = connection.default_channel
        taken = channel.client.hlen("unacked")
        channel.qos.restore_visible()
        waiting = channel.client.llen("celery")
        return 0 if waiting or taken else None


if __name__ == "__main__":
    # A worker takes a job before it notes that it has it. A leader that dies between the two cuts the job off, at most one for each worker.
    jobs.produce(note.delay, (OperationalError, OSError), rescue, may_lose=1)
