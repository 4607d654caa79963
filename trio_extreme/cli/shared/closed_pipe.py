"""What a command does if nobody reads its standard output any more, as after `| head -1`.

Exit code 0 must never stand for unfinished work or a missing verdict. Each command therefore passes a `ClosedPipe` to
`running.run`, directly or through `url_option`, and there is no default. `output.write` obeys it.
"""

from contextvars import ContextVar
from enum import Enum, auto


class ClosedPipe(Enum):
    """The reaction of a command to a closed standard output."""

    #: Stop with exit code 0. Only for commands that just print, such as `read`: their reader has seen enough.
    SUCCEED = auto()
    #: Discard the output, finish, and exit as if the output had been read. For commands that change or check something.
    FINISH = auto()
    #: Stop with exit code 1. For commands that must not go on unobserved, such as `append`.
    FAIL = auto()


on_closed_pipe: ContextVar[ClosedPipe] = ContextVar("on_closed_pipe")
"""The reaction of the running command."""
