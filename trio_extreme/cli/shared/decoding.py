"""From the bytes of a file to its text: gzip is unpacked, and the encoding follows from the first bytes."""

from __future__ import annotations

import codecs
import io
import json
import zlib

from trio_extreme.cli.shared.errors import CommandFailed

_GZIP = b"\x1f\x8b"
_OTHER_ARCHIVES = {b"PK\x03\x04": "zip", b"BZh": "bzip2", b"\xfd7zXZ": "xz", b"\x28\xb5\x2f\xfd": "Zstandard"}
_WITH_GZIP_HEADER = 16 + zlib.MAX_WBITS


class CutOff(CommandFailed):
    """The input ends in the middle of something. All that comes before is intact."""


def is_gzip(name: str, start: bytes) -> bool:
    """Return whether a file that begins so is gzipped. Raises `CommandFailed` if it is packed in another way."""
    for signature, kind in _OTHER_ARCHIVES.items():
        if start.startswith(signature):
            raise CommandFailed(f"{name} is packed with {kind}", "the same command after unpacking it; gzip works too")
    return start.startswith(_GZIP)


class Unpacker:
    """Unpacks gzip piece by piece, so that a small file cannot fill the memory. Joined files count as one."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._member = zlib.decompressobj(_WITH_GZIP_HEADER)
        self._packed = b""

    def feed(self, packed: bytes) -> None:
        """Add the next bytes of the file."""
        self._packed += packed

    def take(self, most: int) -> bytes:
        """Return at most this many unpacked bytes, or none if more must be fed. Raises `CommandFailed`."""
        while True:
            if self._member.eof:
                # Tapes and some tools pad a file with zeros.
                self._packed = self._packed.lstrip(b"\0")
                if not self._packed:
                    return b""
                self._member = zlib.decompressobj(_WITH_GZIP_HEADER)
            try:
                unpacked = self._member.decompress(self._packed, most)
            except zlib.error as error:
                msg = f"{self._name} is a damaged gzip file: {error}"
                raise CommandFailed(msg, "the same command with an intact copy") from None
            self._packed = self._member.unused_data if self._member.eof else self._member.unconsumed_tail
            if unpacked or not self._member.eof:
                return unpacked

    def check_end(self) -> None:
        """Raise `CutOff` if the file must not end here."""
        if not self._member.eof:
            raise CutOff(f"{self._name} is a gzip file that is cut off", "the same command with the complete file")


class Decoder:
    """Decodes a text whose encoding follows from its first bytes. All line ends become line feeds."""

    def __init__(self, name: str, start: bytes) -> None:
        self._name = name
        decoder = codecs.getincrementaldecoder(json.detect_encoding(start))()
        self._decoder = io.IncrementalNewlineDecoder(decoder, translate=True)
        self._line = 1

    def decode(self, chunk: bytes, *, final: bool = True) -> str:
        """Return the text of the next bytes. Raises `CommandFailed` if they are in another encoding."""
        try:
            text: str = self._decoder.decode(chunk, final=final)
        except UnicodeDecodeError as error:
            line = self._line + error.object.count(b"\n", 0, error.start)
            msg = f"line {line} of {self._name} is not {error.encoding.upper()}: {error.reason}"
            # Without new bytes, only the beginning of a character can be left.
            raise (CommandFailed if chunk else CutOff)(msg, "the same command after saving it as UTF-8") from None
        self._line += text.count("\n")
        return text
