"""Follows the causes of an error, for code that looks for a certain one or changes all of them.

Causes can form a cycle, as after `raise error from error`. Every walk ends all the same.
"""

from collections.abc import Iterator

_MAX_CHAIN = 5
"""How many errors of a chain are shown."""


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, its `__cause__`, the cause of that, and so on."""
    seen: set[int] = set()
    each: BaseException | None = error
    while each is not None and id(each) not in seen:
        seen.add(id(each))
        yield each
        each = each.__cause__


def related_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, and all that can be reached from it through causes, contexts and the members of groups."""
    seen: set[int] = set()
    unseen: list[BaseException | None] = [error]
    while unseen:
        each = unseen.pop()
        if each is not None and id(each) not in seen:
            seen.add(id(each))
            yield each
            unseen += [each.__context__, each.__cause__]
            if isinstance(each, BaseExceptionGroup):
                unseen += each.exceptions


def shown_chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and the causes that a traceback shows. The cause of a group is its first error."""
    each: BaseException | None = error
    for _ in range(_MAX_CHAIN):
        if each is None:
            return
        yield each
        if isinstance(each, BaseExceptionGroup):
            each = each.exceptions[0]
        else:
            each = each.__cause__ if each.__suppress_context__ else each.__context__
