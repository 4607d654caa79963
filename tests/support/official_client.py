"""Runs the official Python client in threads, next to a test on Trio."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)  # The official client's threads give no signal.


@contextmanager
def in_thread(function, stop):
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(function)
        try:
            yield future
        finally:
            stop()
            future.result()
