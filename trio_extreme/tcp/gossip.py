"""Reads the gossip of a node's web interface, because the TCP protocol has no request for it.

Anybody could answer at the address that was asked, so every value is checked.
"""

import json
from typing import Any
from uuid import UUID

from trio_extreme.engine.gossip import Member
from trio_extreme.errors import ProtocolError
from trio_extreme.operations.base import read_endpoint

TARGET = "/gossip?format=json"

_MAX_SHOWN = 40

_SEED_ID = str(UUID(int=0))
"""A server lists each gossip seed with this id, until a node advertises the same address."""


def read_gossip(body: bytes) -> list[Member]:
    """Return the members in a document.

    Raises `ProtocolError` if it is no gossip; invalid members and seeds are left out.
    """
    try:
        document = json.loads(body)
    # RecursionError comes from thousands of nested brackets.
    except (ValueError, RecursionError) as error:
        raise ProtocolError("the answer is not valid JSON") from error
    members = document.get("members") if isinstance(document, dict) else None
    if not isinstance(members, list):
        raise ProtocolError("the answer is JSON without a list of members")
    return [_read_member(each) for each in members if isinstance(each, dict) and each.get("instanceId") != _SEED_ID]


def _read_member(fields: dict[str, Any]) -> Member:
    state = fields.get("state")
    return Member(
        state[:_MAX_SHOWN] if isinstance(state, str) and state.isprintable() else "Unknown",
        fields.get("isAlive") is True,
        read_endpoint(fields.get("externalTcpIp"), fields.get("externalTcpPort")),
        read_endpoint(fields.get("externalTcpIp"), fields.get("externalSecureTcpPort")),
        read_endpoint(fields.get("httpEndPointIp"), fields.get("httpEndPointPort"))
        or read_endpoint(fields.get("externalHttpIp"), fields.get("externalHttpPort")),
    )
