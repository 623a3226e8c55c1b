"""The speed and memory of an import. No test runs this measurement."""

import os
import subprocess
import time

from checks import KEYS, digest, noise
from dataset import send
from processes import TIMEOUT_SECONDS, Kvorum, Process, Redis, World

MOST_MEMORY_BYTES = 200_000_000


def measured(importer: Process) -> int:
    """Waits for an importer, and returns its peak memory in bytes."""
    _, status, usage = os.wait4(importer.child.pid, 0)
    assert status == 0, importer.output()
    return usage.ru_maxrss * 1024


def spread(seconds: list[float]) -> str:
    """Formats the median and the range of three rounds."""
    lowest, median, highest = sorted(seconds)
    return f"{median:.2f} ({lowest:.2f} to {highest:.2f}) s"


def measure(world: World) -> None:
    """Prints the times of an import and of `redis-cli --pipe` with the same strings, and the importer's peak memory."""
    source, target = Redis(world), Kvorum(world, 3)
    send(source.client, f"DEBUG POPULATE {KEYS} key 100")
    file, commands = source.save(), world.path("commands")
    with commands.open("wb") as out:
        for n in range(KEYS):
            key, value = b"key:%d" % n, (b"value:%d" % n).ljust(100, b"\0")
            out.write(b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$100\r\n%s\r\n" % (len(key), key, value))
    expected, piped, imported, memory = digest([source.client]), [], [], 0
    for _ in range(3):
        send(target.leaders()[0], "FLUSHALL")
        started = time.monotonic()
        with commands.open("rb") as stdin:
            pipe = ["redis-cli", "-p", str(target.leader_port(0)), "--pipe"]
            subprocess.run(pipe, stdin=stdin, capture_output=True, check=True, timeout=TIMEOUT_SECONDS)
        piped.append(time.monotonic() - started)
        assert target.keys() == KEYS
        send(target.leaders()[0], "FLUSHALL")
        started = time.monotonic()
        memory = max(memory, measured(world.importer(file, target)))
        imported.append(time.monotonic() - started)
    assert digest(target.leaders()) == expected
    pipe_time, import_time = sorted(piped)[1], sorted(imported)[1]
    print(f"{KEYS} strings, medians of three: redis-cli --pipe {spread(piped)}, import {spread(imported)}")
    print(f"the import is {pipe_time / import_time:.2f} times as fast, with at most {memory / 1e6:.0f} MB")

    send(source.client, "FLUSHALL")
    send(target.leaders()[0], "FLUSHALL")
    for _ in range(300):
        source.client.rpush("huge", noise(1_000_000))
    huge = measured(world.importer(source.save(), target))
    assert target.ask("LLEN", "huge") == 300
    print(f"one list of 300 MB: at most {huge / 1e6:.0f} MB")
    assert max(memory, huge) < MOST_MEMORY_BYTES
