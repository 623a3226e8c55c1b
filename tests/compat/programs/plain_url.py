"""Celery, RQ and django-redis with nothing but a `redis://` URL, which the variable URL gives.

As a module, this is the application of the workers. As a program, it sends jobs and writes to the cache, each in a thread. For each line on
standard input it prints how long each library has gone without success since the last line. When standard input ends, it checks that nothing
that was acknowledged is lost. With `--exactly-once`, no library may see an error, and every job must run once.
"""

import collections
import os
import sys
import threading
import time
from collections.abc import Callable

import django.conf
import django.core.cache
import redis
from celery import Celery
from django_redis.exceptions import ConnectionInterrupted
from kombu.exceptions import OperationalError
from rq import Queue
from waiting import wait

URL = os.environ["URL"]
EXACTLY_ONCE = "--exactly-once" in sys.argv
PACE = 0.02
ROUNDS = 3
# Most jobs that wait. On a busy machine a sender is faster than its worker, and each step would take longer than the one before.
BACKLOG = 30

app = Celery("plain_url", broker=URL)
django.conf.settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}})


def note(name: str) -> None:
    """The job: appends its name to the file RAN."""
    with open(os.environ["RAN"], "a", encoding="ascii") as file:
        file.write(f"{name}\n")


def runs() -> list[str]:
    with open(os.environ["RAN"], encoding="ascii") as file:
        return file.read().split()


def ran() -> set[str]:
    return set(runs())


celery_note = app.task(name="note", ignore_result=True)(note)


class Library:
    """Sends numbered work, and remembers what was acknowledged."""

    def __init__(self, name: str, send: Callable[[str], object], done: Callable[[list[str]], set[str]]) -> None:
        self.name, self.send, self.done = name, send, done
        self.accepted: list[str] = []
        self.errors: collections.Counter[str] = collections.Counter()
        self.longest = 0.0
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self) -> None:
        last, number = time.monotonic(), 0
        while not self.stopped.wait(PACE):
            number += 1
            try:
                recent = self.accepted[-BACKLOG:]
                if len(recent) == BACKLOG and self.done(recent).isdisjoint(recent):
                    last = time.monotonic()
                    continue
                self.send(f"{self.name}-{number}")
            except (redis.RedisError, OperationalError, ConnectionInterrupted, OSError) as error:
                self.errors[type(error).__name__] += 1
                continue
            self.accepted.append(f"{self.name}-{number}")
            self.longest, last = max(self.longest, time.monotonic() - last), time.monotonic()


def main() -> None:
    note("start")
    connection = redis.Redis.from_url(URL)
    queue = Queue("jobs", connection=connection)
    cache = django.core.cache.cache
    libraries = [
        Library("celery", celery_note.delay, lambda _: ran()),
        Library("rq", lambda name: queue.enqueue("plain_url.note", name, job_id=name), lambda _: ran()),
        Library("django-redis", lambda name: cache.set(name, 1, None), lambda names: set(cache.get_many(names))),
    ]
    for line in sys.stdin:
        before = [len(library.accepted) for library in libraries]

        def all_work(before: list[int] = before) -> bool:
            new = [(library, library.accepted[count:]) for library, count in zip(libraries, before, strict=True)]
            return all(len(names) >= ROUNDS and len(library.done(names) & set(names)) >= ROUNDS for library, names in new)

        wait(f"all libraries after {line.strip()}", all_work)
        pauses = ", ".join(f"{library.name} {library.longest:.2f} s" for library in libraries)
        errors = {library.name: dict(library.errors) for library in libraries if library.errors}
        assert not (EXACTLY_ONCE and errors), errors
        print(f"{line.strip()}: longest pauses: {pauses}; errors: {errors or 'none'}", flush=True)
        for library in libraries:
            library.longest = 0
            library.errors.clear()
    for library in libraries:
        library.stopped.set()
        library.thread.join()
    # Each queue has one worker, so all earlier jobs have ended when its marker has run.
    for library in libraries[:2]:
        library.send(f"{library.name}-marker")
    wait("the markers", lambda: {"celery-marker", "rq-marker"} <= ran())
    wait("empty queues", lambda: connection.llen("celery") + queue.count == 0)
    celery, rq, cached = (set(library.accepted) - library.done(library.accepted) for library in libraries)
    if EXACTLY_ONCE:
        assert not celery | rq | cached, f"missing: {celery | rq | cached}"
        assert len(runs()) == len(ran()), "a job ran twice"
    # A worker that dies with a job leaves it stored, until the queue's own time-out.
    stored = b"".join(connection.hvals("unacked"))
    waiting = {name for name in celery if f"'{name}'".encode() in stored} | {name for name in rq if queue.fetch_job(name)}
    lost = (celery | rq | cached) - waiting
    # Celery takes a job before it notes that it has it. A leader that dies between the two cuts that job off.
    assert lost <= celery and len(lost) <= 1, f"lost: {lost}"
    count = sum(len(library.accepted) for library in libraries)
    print(f"{count} acknowledged, {len(waiting)} wait for a time-out, {len(lost)} lost: ok", flush=True)


if __name__ == "__main__":
    main()
