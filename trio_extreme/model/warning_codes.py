"""Stable codes for the WARNINGs that a correct program can get, so that a `logging` filter need not match their text.

A code never changes. `docs/operations/monitoring.md` lists each one.
"""


def with_code(code: str) -> dict[str, str]:
    """Return the `extra` argument for a log record with this code."""
    # The name has a prefix, because `logging` raises an error if the program's record factory sets the same attribute.
    return {"trio_extreme_code": code}
