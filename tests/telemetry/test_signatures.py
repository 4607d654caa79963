"""`TracedConnection` repeats some signatures, so a new argument of `Connection` must be added there too."""

from inspect import iscoroutinefunction, isfunction, signature

import pytest

from trio_extreme import Connection
from trio_extreme.telemetry.connection import TracedConnection

OVERRIDDEN = [
    name
    for name, member in vars(TracedConnection).items()
    if isfunction(member) and hasattr(Connection, name) and not name.startswith("_")
]


@pytest.mark.parametrize("name", OVERRIDDEN)
def test_an_overridden_method_has_the_signature_of_the_original(name):
    traced = getattr(TracedConnection, name)
    original = getattr(Connection, name)
    assert signature(traced) == signature(original), "update trio_extreme/telemetry/connection.py"
    assert iscoroutinefunction(traced) == iscoroutinefunction(original)
