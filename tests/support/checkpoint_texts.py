"""Lets a test compare stored checkpoints although the ids of its events are random."""

import re

_ID = re.compile(r';[^;"]*=[-0-9a-f]{36}')


def without_id(stored):
    """Return a checkpoint's text without the id of its event. Lists, rows and dicts of texts keep their shape."""
    if isinstance(stored, dict):
        return {name: without_id(each) for name, each in stored.items()}
    if isinstance(stored, list | tuple):
        return type(stored)(map(without_id, stored))
    return _ID.sub("", stored) if isinstance(stored, str) else stored
