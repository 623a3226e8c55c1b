"""What the programs of `frameworks.rs` share. Each is a producer of jobs, or with the argument `worker` runs them.

The variable REDIS_URL is their only setting, apart from two jobs at a time. `with_sidekiq.rb` follows the same protocol.
With the variable RECOVERS, a starting worker takes over the jobs of those that have been dead for a second.
"""

import os
import sys
import time

from waiting import wait

URL = os.environ["REDIS_URL"]
IS_WORKER = sys.argv[1:] == ["worker"]
RECOVERS = "RECOVERS" in os.environ
LARGE_BYTES = 50_000_000


def run(name):
    """The job. It appends its name to the file RAN, and then lasts while the file `RAN.name` exists."""
    name = name.partition(" ")[0]
    parent = os.getppid()
    with open(os.environ["RAN"], "a", encoding="ascii") as ran:
        ran.write(f"{name}\n")
    while os.path.exists(f"{os.environ['RAN']}.{name}"):
        time.sleep(0.02)
        # RQ runs a job in a process group of its own, which would outlive its killed worker.
        if os.getppid() != parent:
            os._exit(1)


def produce(send, unfinished):
    """Sends a job for each line of standard input. Any error ends the program.

    `unfinished` gets the results of `send`, and returns how many jobs the framework has not recorded as done.
    """
    sent = []
    for line in sys.stdin:
        name = line.strip()
        # Random, because RQ compresses its jobs.
        sent.append(send(f"{name} {os.urandom(LARGE_BYTES // 2).hex()}" if name == "large" else name))
        print(f"sent {name}", flush=True)
    wait("the framework's record of all jobs", lambda: unfinished(sent) == 0)
