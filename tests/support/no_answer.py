"""The transient errors of a server that does not answer. Unlike `TemporaryError`, they exclude `TooManyConflicts`."""

from trio_extreme import ConnectionLost, NotMaster, NotReady, OperationTimedOut, OutcomeUnknown

NO_ANSWER = (ConnectionLost, NotMaster, NotReady, OperationTimedOut, OutcomeUnknown)
