"""Reads the password from the file that `TRIO_EXTREME_PASSWORD_FILE` names, for `Settings.from_env` and the commands.

The password remembers its file, so that `engine/renewal.py` can read it again after a refusal. Every copy of the
settings therefore follows the file, unless it is given another password.
"""

from collections.abc import Mapping
from pathlib import Path

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.secrets import clears_locals
from trio_extreme.model.urls import KEEPS_QUOTES, is_quoted
from trio_extreme.model.values import MAX_NAME_SIZE

PASSWORD = "TRIO_EXTREME_PASSWORD"  # noqa: S105 - the name of the variable
PASSWORD_FILE = f"{PASSWORD}_FILE"

_MAX_FILE_SIZE = 4096
"""More than any password with its line breaks. The path may lead to a large file by mistake."""


class FilePassword(str):  # noqa: SLOT000 - a subclass of `str` can have no slots
    """A password, and the file in which it was found."""

    path: Path


@clears_locals
def find_password_file(environ: Mapping[str, str]) -> Path | None:
    """Return the file that the environment names. An empty variable counts as unset. Raises `InvalidArgument`."""
    name = environ.get(PASSWORD_FILE)
    if not name:
        return None
    if environ.get(PASSWORD):
        raise InvalidArgument(f"environment: both {PASSWORD} and {PASSWORD_FILE} are set; unset one of them")
    if is_quoted(name):
        raise InvalidArgument(f"environment: remove the quotes around the value of {PASSWORD_FILE}; {KEEPS_QUOTES}")
    # Absolute, because the program may change its directory. Not resolved, because Kubernetes replaces a link.
    return Path(name).absolute()


@clears_locals
def read_password(path: Path) -> str:
    """Return the password in a file, without a byte order mark and final line breaks. Raises `InvalidArgument`."""
    subject = f"{PASSWORD_FILE}: {str(path)!r}"
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_FILE_SIZE)
        is_regular = path.is_file()
    except OSError as error:
        msg = f"{subject} cannot be read ({error.strerror}); correct the path or the permissions of the file"
        raise InvalidArgument(msg) from error
    # A `UnicodeDecodeError` would contain the password.
    text = content.decode("utf-8-sig", errors="replace").rstrip("\r\n")
    if fault := _find_fault(text):
        raise InvalidArgument(f"{subject} {fault}; it must contain only the password, in UTF-8")
    if not is_regular:
        # A pipe can be read only once.
        return text
    password = FilePassword(text)
    password.path = path
    return password


def _find_fault(text: str) -> str | None:
    if not text:
        return "is empty"
    # Null bytes are the sign of UTF-16.
    if "\N{REPLACEMENT CHARACTER}" in text or "\0" in text:
        return "has another encoding"
    if "\n" in text or "\r" in text:
        return "has several lines"
    if len(text.encode()) > MAX_NAME_SIZE:
        return f"has more than {MAX_NAME_SIZE} bytes"
    return None
