"""Users and projections, as `Admin` returns them."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass


class UnnamedGroup(str):
    """The empty name of a group that a user has on a server. An ACL can give it permissions, so it is written back.

    Any other empty name is rejected, because it usually comes from a variable that is not set.
    """

    __slots__ = ()


def read_group_names(stored: Iterable[str]) -> tuple[str, ...]:
    return tuple(name or UnnamedGroup() for name in stored)


@dataclass(frozen=True, slots=True)
class UserDetails:
    """A user account on the server."""

    login: str
    full_name: str
    #: The groups that the user belongs to. Members of `$admins` have all permissions. Every user also belongs to a
    #: group with the user's own name, which is not listed here.
    groups: Sequence[str]
    #: True if the user cannot log in.
    disabled: bool


@dataclass(frozen=True, slots=True)
class ProjectionDetails:
    """A projection and its status."""

    name: str
    #: The status as the server reports it: "Running", "Stopped", "Faulted", or a combination with intermediate states.
    status: str
    #: The reason for the status, if the server reports one. For a faulted projection, this is the error.
    reason: str
    #: "Continuous", "OneTime" or "Transient".
    mode: str
    #: The projection's position, in the server's notation.
    position: str
    #: The progress in percent, or -1 if it is unknown.
    progress: float
    #: The number of times that the projection has been changed or reset.
    version: int
    #: The number of events processed since the projection was last started.
    processed: int

    @property
    def is_running(self) -> bool:
        """True if the projection is processing new events."""
        return self.status.startswith("Running")

    @property
    def is_faulted(self) -> bool:
        """True if the projection has failed. `reason` contains the error."""
        return "Faulted" in self.status
