"""Replays a recording of a real server, and returns the differences that cannot_match.toml does not list."""

import re
import tomllib
from pathlib import Path

from tests.conformance.compare import differences
from tests.conformance.pages import PageRecording, replay_pages
from tests.conformance.replay import own_ids, own_streams, recorded_conversation, replay

KNOWN = Path(__file__).parents[1] / "conformance/cannot_match.toml"
EXCEPTIONS = tomllib.loads(KNOWN.read_text(encoding="utf-8")).get("exception", [])
TIMINGS = {
    "5.0.11-not_ready_scavenge": {"lateness": 0.015},
    "5.0.11-subscribe_all": {"phase": 0.0, "lateness": 0.008},
    "5.0.11-persistent_consume": {"phase": 0.5},
    "20.10-persistent_consume": {"phase": 0.5},
    "22.10-persistent_consume": {"phase": 0.5},
}
"""Servers check their groups every second and each connection every two. Recordings do not show the phase of these
timers, so any phase is valid. These recordings need a different one than the default of `replay`."""


def exceptions_of(name):
    """Return the known differences of a conversation."""
    return [exception["difference"] for exception in EXCEPTIONS if name in exception["conversations"]]


def unexpected(name, found):
    """Return the differences that cannot_match.toml does not list."""
    return [one for one in found if not any(re.search(known, one) for known in exceptions_of(name))]


async def find_differences(recording, path=None):
    if isinstance(recording, PageRecording):
        return await replay_pages(recording)
    ours = await replay(recording, path, **TIMINGS.get(str(recording), {}))
    theirs = recorded_conversation(recording)
    return differences(theirs, ours, own_streams=own_streams(recording), own_ids=own_ids(recording))
