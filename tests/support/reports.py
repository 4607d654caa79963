"""What an error tracker such as Sentry sends: the local variables of each frame of an error and of its causes."""

from collections.abc import Mapping
from traceback import walk_tb


def show(value, depth=0):
    """Return the items of a container, and the `repr` of anything else. Some trackers send any string as it is."""
    if isinstance(value, str):
        return str.__str__(value)
    if depth < 8 and isinstance(value, Mapping):
        return show(list(value.items()), depth + 1)
    if depth < 8 and isinstance(value, tuple | list | set | frozenset):
        return " ".join(show(item, depth + 1) for item in value)
    try:
        return repr(value)
    except Exception:  # noqa: BLE001 - an object may be half initialised
        return ""


def related(error):
    """Return an error with its causes, contexts, members and failed attempts."""
    found = [error]
    for each in found:
        others = [each.__cause__, each.__context__, *getattr(each, "exceptions", ())]
        attempts = getattr(each, "attempts", ())
        others += attempts if isinstance(attempts, tuple | list) else ()
        found += [other for other in others if isinstance(other, BaseException) and other not in found]
    return found


def leaks(error, secrets):
    """Return the variables that show one of the secrets, in all frames but those of the tests."""
    found = set()
    for each in related(error):
        for frame, _ in walk_tb(each.__traceback__):
            module = frame.f_globals.get("__name__", "")
            for name, value in () if module.startswith("tests.") else frame.f_locals.items():
                shown = show(value)
                if any(secret in shown for secret in secrets):
                    found.add(f"{module}.{frame.f_code.co_name}: {name}")
    return sorted(found)
