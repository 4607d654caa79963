"""Finds the answer of each host in the error of a login, for a message. It does no I/O."""

import re

from trio_extreme.checkpoints.sql.errors import first_line, text_of, unwrap

# From 3.2.8, psycopg lists all attempts below the error of the last one.
_ATTEMPT_OF_PSYCOPG = re.compile(r"^- (host: .*)", re.MULTILINE)

# psycopg2 leaves the hosts to libpq, which begins a line for each of them.
_ATTEMPT_OF_LIBPQ = re.compile(r"^(?:connection to server|could not translate host name) .*", re.MULTILINE)

_PASSWORD = re.compile(r"(password\s*=).*", re.IGNORECASE)


def answers_in(error: Exception) -> list[str]:
    """Return the first line of the answer of each host that an error names, or else the error's own first line."""
    first = first_line(error)
    rest = text_of(unwrap(error)).partition("\n")[2]
    answers = _ATTEMPT_OF_PSYCOPG.findall(rest) or [first, *_ATTEMPT_OF_LIBPQ.findall(rest)]
    return [mask_password(answer) for answer in answers]


def mask_password(text: str) -> str:
    """Hide anything after `password=`. libpq takes it for the value of an empty setting before it, as in `user=`."""
    return _PASSWORD.sub(r"\1***", text)
