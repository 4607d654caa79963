"""Lets a test compare stored checkpoints although the ids of its events are random."""

import re
from collections.abc import Sequence

_ID = re.compile(r';[^;"]*=[-0-9a-f]{36}|;format=5\{.*\}\Z')


def without_id(stored):
    """Return a checkpoint's text without the id of its event, and without its record of format 5.

    Lists, rows and dicts of texts keep their shape.
    """
    if isinstance(stored, dict):
        return {name: without_id(each) for name, each in stored.items()}
    if isinstance(stored, str):
        return _ID.sub("", stored)
    if isinstance(stored, Sequence):
        return (list if isinstance(stored, list) else tuple)(map(without_id, stored))
    return stored
