"""Keeps passwords out of usage errors, which quote any argument that is in the wrong place."""

from __future__ import annotations

import re
from collections.abc import Iterable

_IN_URL = re.compile(r"(?<=://)[^:/@]*(:.*@)", re.DOTALL)
_AS_OPTION = re.compile(r"(password\s*=\s*)(?:'(?:[^'\\]|\\.)*'|[^\s&]+)", re.IGNORECASE)


def without_passwords(message: str, words: Iterable[str]) -> str:
    """Mask the passwords of all URLs and connection strings among the words of a command line."""
    for word in words:
        secrets = [(match[1], ":***@") for match in _IN_URL.finditer(word)]
        secrets += [(match[0], f"{match[1]}***") for match in _AS_OPTION.finditer(word)]
        for secret, mask in secrets:
            # A message has the word as it is, or its `repr`, which escapes apostrophes only beside quotation marks.
            for spelling in (secret, repr(secret)[1:-1], repr(f'"{secret}')[2:-1]):
                message = message.replace(spelling, mask)
    return message
