"""Decodes the header blocks that one connection receives."""

import re

from trio_extreme.model.extras import is_installed

try:
    import hpack
except ImportError as error:
    if is_installed("hpack"):
        raise
    raise ImportError("gRPC needs the package h2: pip install h2") from error

HeaderError = hpack.HPACKError

_ONLY_INDEXED = re.compile(rb"[\x80-\xfe]{1,16}")
"""A block in which each byte refers to an entry of HPACK's tables. Such a block does not change the tables."""

_MAX_KNOWN = 8


class HeaderDecoder:
    """A server sends the same two blocks for most calls, so the last results are kept until the tables may change."""

    def __init__(self) -> None:
        self._decoder = hpack.Decoder()
        self._known: dict[bytes, dict[str, str]] = {}

    def decode(self, block: bytes) -> dict[str, str]:
        """Return the fields of a block. Raises `HeaderError`."""
        headers = self._known.get(block)
        if headers is not None:
            return headers.copy()
        fields = self._decoder.decode(block, raw=True)
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in fields}
        if len(self._known) < _MAX_KNOWN and _ONLY_INDEXED.fullmatch(block):
            self._known[block] = headers.copy()
        else:
            self._known.clear()
        return headers
