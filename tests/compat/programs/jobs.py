"""A producer of jobs, for any queue, while workers run them and leaders come and go.

A job writes its number into a file, so that the queue cannot forget that it ran. For each line on standard input, five jobs that are accepted
from then on must run. Then the producer prints the errors that it got. When standard input ends, all accepted jobs must run, except those
that the queue may lose by its own design.
"""

import collections
import os
import sys
import threading
import time

from waiting import TIMEOUT_SECONDS, wait

MASTER = "mymaster"
SENTINELS = [(host, int(port)) for host, port in (a.rsplit(":", 1) for a in os.environ["SENTINELS"].split(","))]
RAN = os.environ["RAN"]

AT_LEAST = 50
ROUNDS = 5
PACE = 0.05
# The producer waits while this many jobs have not run, so that a step ends soon. More of them than can get lost.
WAITING = 8


def note(number):
    """What each job does."""
    if str(number) == os.environ.get("GATED_JOB"):
        wait("the gate", lambda: os.path.exists(os.environ["GATE"]))
    with open(RAN, "a", encoding="ascii") as ran:
        ran.write(f"{number}\n")


def ran():
    with open(RAN, encoding="ascii") as ran:
        return collections.Counter(int(line) for line in ran)


def produce(send, errors, rescue, may_lose=0):
    """Sends numbered jobs with `send`.

    At the end, `rescue` is called with the jobs that have not run. It does what an operator would do for them, and returns the number of jobs
    that it started again, or `None` when the queue has none of them any more. So many jobs may get lost: `may_lose`.
    """
    open(RAN, "a", encoding="ascii").close()
    accepted, failed = [], collections.Counter()
    ended = threading.Event()

    def work():
        number = 0
        while not ended.is_set() or len(accepted) < AT_LEAST:
            number += 1
            try:
                send(number)
                accepted.append(number)
            except errors as error:
                failed[type(error).__name__] += 1
            time.sleep(PACE)
            wait("the workers", lambda: len(accepted) - len(ran()) < WAITING)

    producer = threading.Thread(target=work, daemon=True)
    producer.start()
    for line in sys.stdin:
        before = len(accepted)
        began = time.monotonic()
        wait(f"jobs after {line.strip()}", lambda before=before: len(ran().keys() & set(accepted[before:])) >= ROUNDS)
        took = time.monotonic() - began
        print(f"{line.strip()}: {took:.1f} s; errors: {dict(failed) or 'none'}", flush=True)
        failed.clear()
    ended.set()
    producer.join()

    began, rescued, gone = time.monotonic(), 0, 0
    while missing := set(accepted) - ran().keys():
        again = rescue(missing)
        rescued += again or 0
        # A job that the queue does not have may be running.
        gone = gone + 1 if again is None else 0
        if (gone >= 10 and len(missing) <= may_lose) or time.monotonic() > began + TIMEOUT_SECONDS:
            break
        time.sleep(0.2)
    assert len(missing) <= may_lose, f"lost: {missing}"
    twice = sum(times - 1 for times in ran().values())
    print(f"{len(accepted)} jobs, {rescued} started by an operator, {twice} ran twice, {len(missing)} lost: ok", flush=True)
