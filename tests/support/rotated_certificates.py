"""Nodes whose certificates an old or a new certificate authority has signed."""

import ssl

import trustme

from trio_extreme import open_connection
from trio_extreme.embedded import open_node

OLD, NEW = trustme.CA(), trustme.CA()


def open_signed_by(authority, *, clients=None):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    if clients is not None:
        clients.configure_trust(context)
        context.verify_mode = ssl.CERT_REQUIRED
    return open_node(port=None, version="23.10", tls=context, http_tls=context)


async def ping(settings, opening):
    async with opening as node, open_connection(settings, connect=node.connect) as conn:
        await conn.ping()
