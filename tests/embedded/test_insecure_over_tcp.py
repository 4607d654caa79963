"""Unlike a server, an insecure node checks access over TCP. Users' tests of ACLs rely on that."""

import pytest

from trio_extreme import AccessDenied, Credentials, NewEvent, NotAuthenticated, open_connection
from trio_extreme.embedded import open_node


async def test_permissions_and_passwords_are_checked(autojump_clock):
    async with (
        open_node(port=None, version="23.10", insecure=True) as node,
        open_connection(node.settings.replace(username="", password=""), connect=node.connect) as conn,
    ):
        with pytest.raises(AccessDenied):
            await conn.append("$private", NewEvent("Noted"))
        with pytest.raises(NotAuthenticated):
            await conn.append("notes", NewEvent("Noted"), credentials=Credentials("admin", "wrong"))
