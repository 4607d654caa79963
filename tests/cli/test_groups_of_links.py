"""A group that would deliver links instead of events gets a warning, in a script too."""

import pytest


@pytest.mark.slow
@pytest.mark.parametrize("command", ["create", "ensure", "update"])
def test_the_warning_names_the_option(admin, command):
    assert "delivers links" not in admin("group create $ce-order old --resolve-link-tos").err
    group = "old" if command == "update" else "new"
    assert admin(f"group {command} $ce-order {group}").err.count("--resolve-link-tos") == 1
