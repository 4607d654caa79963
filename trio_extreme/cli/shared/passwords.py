"""Keeps passwords out of errors, which quote any argument that is in the wrong place."""

import re
from collections.abc import Iterable

import click

from trio_extreme.cli.shared.output import quote

_IN_URL = re.compile(r"(?<=://)[^:/]*(:.*@)", re.DOTALL)
_AS_OPTION = re.compile(r"(password\s*=\s*)(?:'(?:[^'\\]|\\.)*'|(?:\\.|\S)+)", re.IGNORECASE | re.DOTALL)
# A connection string of the .NET client. Its values may be quoted, so the rest of the word is masked too.
_AS_CREDENTIALS = re.compile(r"(credentials\s*=[^:]*:).+", re.IGNORECASE | re.DOTALL)


def without_passwords(message: str, words: Iterable[str]) -> str:
    """Mask the passwords of all URLs and connection strings among the words of a command line."""
    for word in words:
        options = [*_AS_CREDENTIALS.finditer(word), *_AS_OPTION.finditer(word)]
        secrets = [(match[0], f"{match[1]}***") for match in options]
        # The password in an option of a URL can contain "@" too.
        secrets += [(match[1], ":***@") for match in _IN_URL.finditer(_replace(word, secrets))]
        # A hint has the word quoted for a shell, which can change any of its characters.
        if quote(word) != word:
            message = message.replace(quote(word), quote(_replace(word, secrets)))
        message = _replace(message, secrets)
    return message


def without_given_passwords(message: str) -> str:
    """Mask the passwords among the words of the running command."""
    return without_passwords(message, click.get_current_context().obj)


def _replace(message: str, secrets: Iterable[tuple[str, str]]) -> str:
    for secret, mask in secrets:
        # A message has the word as it is, or its `repr`, which escapes apostrophes only beside quotation marks.
        # An answer of the web interface has each run of white space replaced.
        for spelling in (secret, repr(secret)[1:-1], repr(f'"{secret}')[2:-1], " ".join(secret.split())):
            message = message.replace(spelling, mask)
    return message
