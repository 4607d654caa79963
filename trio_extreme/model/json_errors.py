"""The line of a mistake in JSON that somebody wrote by hand."""

from json import JSONDecodeError


def line_of(error: JSONDecodeError, start: int = 0) -> int:
    """Return the line with the mistake, counted from 1 at the offset `start` of the text.

    The parser notices a stray or missing comma or bracket only at the next token, which is often in the next line.
    """
    text = error.doc
    end = error.pos
    is_noticed_late = error.msg.startswith("Expecting ',' delimiter") or text[end : end + 1] in ("", "{", "}", "]")
    before = text[start:end]
    return 1 + (before.rstrip() if is_noticed_late else before).count("\n")
