"""Exit codes, and the error with which a command ends."""

FAILED = 1
USAGE = 2
NO_CONNECTION = 3
NOT_ALLOWED = 4
WRONG_VERSION = 5
INTERRUPTED = 130


class CommandFailed(Exception):
    """An error that a command reports itself, with a suggestion."""

    def __init__(self, sentence: str, hint: str = "", code: int = FAILED) -> None:
        super().__init__(sentence)
        self.hint = hint
        self.code = code
