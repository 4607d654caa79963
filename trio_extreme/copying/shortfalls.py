"""Marks the notices which say that the result of a copy or a check is incomplete.

The run continues after such a notice, so that it does all that it can. The commands then exit with code 1.
"""

AS_ADMIN = "repeat this as a member of $admins"


class Shortfall(str):
    """A notice that something is missing, wrong or unchecked on the target, with its remedy."""

    __slots__ = ()
