"""Keeps the library's own checks invisible to the program, which has not asked for them.

Rule 1: no exception leaves a check, not even one from a function of the program, such as `connect` or `endpoint_map`.
Rule 2: the reads and subscriptions of a check are marked, so that the embedded node keeps its planned faults for the
program's requests. Servers ignore the mark.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from trio_extreme.operations.base import in_background_check

logger = logging.getLogger("trio_extreme.connection")


@contextmanager
def background_check(subject: str) -> Iterator[None]:
    """Run the block as a check of `subject`. An exception ends only the block."""
    previous = in_background_check.get()
    in_background_check.set(True)
    try:
        yield
    except Exception as error:  # noqa: BLE001 - see rule 1
        # The text of an error from the program's function may hold a secret.
        logger.debug("the check of %s has failed with %s", subject, type(error).__name__)
    finally:
        in_background_check.set(previous)
