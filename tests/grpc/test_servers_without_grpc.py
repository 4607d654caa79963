"""An `esdb://` URL for a server that has no gRPC, such as the default embedded node."""

import pytest

from trio_extreme import ConnectFailed, Settings, open_connection
from trio_extreme.embedded import open_node


async def test_the_error_names_the_kind_of_url_that_works():
    async with open_node(port=0, http_port=0) as node:
        url = f"esdb://admin:changeit@127.0.0.1:{node.settings.http_port}?tls=false"
        with pytest.raises(ConnectFailed, match="need eventstore:// and the TCP port"):
            async with open_connection(Settings.from_url(url, first_attempts=1)):
                pass
        async with open_connection(f"eventstore://admin:changeit@127.0.0.1:{node.settings.port}") as conn:
            await conn.ping()
