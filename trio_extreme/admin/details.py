"""Users and projections, as `Admin` returns them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class UserDetails:
    """A user of the server."""

    login: str
    full_name: str
    #: The user's groups. Members of `$admins` may do everything. Each user is also in a group of their own name, which
    #: is not listed.
    groups: Sequence[str]
    #: True if the user cannot log in.
    disabled: bool


@dataclass(frozen=True, slots=True)
class ProjectionDetails:
    """A projection and its status."""

    name: str
    #: The server's own words: "Running", "Stopped", "Faulted", or a combination with states in between.
    status: str
    #: Why it has this status, if the server says; for a faulted projection, the error.
    reason: str
    #: "Continuous", "OneTime" or "Transient".
    mode: str
    #: Its position, in the server's own notation.
    position: str
    #: Percentage of the work that is done; -1 if unknown.
    progress: float
    #: How often it has been changed or reset.
    version: int
    #: Events processed since it was started.
    processed: int

    @property
    def is_running(self) -> bool:
        """True if it processes new events."""
        return self.status.startswith("Running")

    @property
    def is_faulted(self) -> bool:
        """True if it has failed; `reason` says why."""
        return "Faulted" in self.status
