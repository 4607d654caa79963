"""Nodes that behave like releases which the node has no version for."""

from dataclasses import replace
from unittest.mock import patch

from trio_extreme.embedded.versions import ALL_VERSIONS


def switched_on(version, **behaviour):
    """Return a context manager in which nodes that are opened as `version` have these fields of `ServerVersion`."""
    return patch.dict(ALL_VERSIONS, {version: replace(ALL_VERSIONS[version], **behaviour)})


def as_26_2(denying=0.5, **behaviour):
    """Let "26.1" stand for 26.2, which denies calls for this many seconds when it stops."""
    return switched_on("26.1", name="26.2.0-prerelease", denies_at_stop_for=denying, **behaviour)
