"""Polls a condition until it holds, like `kvorum_testkit::wait`. Other folders of tests link to this file."""

import time
from collections.abc import Callable
from typing import TypeVar

import redis

# Only ends a test that hangs; it asserts no latency.
TIMEOUT_SECONDS = 60

T = TypeVar("T")


def wait(what: str, condition: Callable[[], T], timeout: float = TIMEOUT_SECONDS) -> T:
    """Returns the first true result. An error of a server counts as false."""
    deadline = time.monotonic() + timeout
    last = None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except redis.RedisError as error:
            last = error
        time.sleep(0.02)
    raise TimeoutError(f"waiting for {what}") from last
