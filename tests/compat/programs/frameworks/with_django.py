"""Django's built-in cache. A job is two entries from one `set_many`, numbered by `incr`.

A repeated `incr` leaves a gap, at which the worker stops.
"""

import itertools
import threading
import time

import job
from django.conf import settings
from django.core.cache import cache

settings.configure(CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": job.URL}})


def keys(number):
    return [f"job:{number}", f"copy:{number}"]


def send(name):
    number = cache.incr("sent")
    cache.set_many(dict.fromkeys(keys(number), name))
    return number


if job.IS_WORKER:
    for number in itertools.count(1):
        while not (entries := cache.get_many(keys(number))):
            time.sleep(0.01)
        name, copy = entries.values()
        assert name == copy
        cache.delete_many(keys(number))
        threading.Thread(target=job.run, args=(name,)).start()
else:
    cache.add("sent", 0)
    job.produce(send, lambda numbers: len(cache.get_many(key for number in numbers for key in keys(number))))
