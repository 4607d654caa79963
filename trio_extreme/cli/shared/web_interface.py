"""Commands that use the server's web interface."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from trio_extreme.cli.shared.connecting import is_refused
from trio_extreme.cli.shared.errors import NO_CONNECTION, CommandFailed
from trio_extreme.cli.shared.target import Target
from trio_extreme.client.admin import Admin, open_admin
from trio_extreme.errors import ConnectFailed
from trio_extreme.model.nodes import join_address

PORT = "\n\b\nThis uses the web interface, on port 2113 unless --url has ?http_port=.\n"


@asynccontextmanager
async def connect_web(target: Target) -> AsyncIterator[Admin]:
    """Open an `Admin` for the server of a command. If nothing listens there, the error names the web interface."""
    try:
        async with open_admin(target.settings) as admin:
            yield admin
    except ConnectFailed as error:
        address = join_address(*target.settings.web_endpoint)
        msg = f"nothing listens at {address}, the web interface of the server" if is_refused(error) else str(error)
        hint = "?http_port= in --url, if it has another port; or trio-extreme serve, which starts a node here"
        raise CommandFailed(msg, hint, NO_CONNECTION) from error
