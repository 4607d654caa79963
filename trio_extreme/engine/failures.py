"""The errors that only the engine and its readers see, and the copying of an error that several callers share."""

from copy import copy

from trio_extreme.errors import ConnectionLost, OperationTimedOut, TrioExtremeError


class Interrupted(ConnectionLost):
    """A page or a subscription was cut short. The reader asks again from where it was; users never see this error.

    `died`: the session ended, perhaps because of this request. Otherwise it was left, or the answer was overdue.
    """

    def __init__(self, cause: TrioExtremeError) -> None:
        super().__init__(str(cause))
        self.__cause__ = cause.__cause__
        self.died = not isinstance(cause, OperationTimedOut | Moved)


class Moved(ConnectionLost):
    """The session did not die: it was left for another node."""


def copy_error(error: TrioExtremeError) -> TrioExtremeError:
    """Return a copy of an error, without the traceback it has got from being raised elsewhere."""
    again = copy(error)
    again.__cause__ = error.__cause__
    return again.with_traceback(None)
