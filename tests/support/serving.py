"""A server that answers one command with one message."""

from tests.support.peer import Peer
from trio_extreme import Credentials

OPS = Credentials("ops", "secret")
"""Somebody else than the settings say."""


class Server(Peer):
    """Answers one command with one message."""

    def __init__(self, command, answer, answer_command=None):
        super().__init__()
        self._command = command
        self.always(command, answer_command or command + 1, answer)

    @property
    def last(self):
        """The message of the last request with that command."""
        return self.requests(self._command)[-1].message
