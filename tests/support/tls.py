"""Certificate authorities, and TLS contexts for clients and servers."""

import ssl

import trio
import trio.testing
import trustme

CA, STRANGER = trustme.CA(), trustme.CA()


def server(certificate=None):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    (certificate or CA.issue_cert("localhost")).configure_cert(context)
    return context


def client(ca=CA):
    context = ssl.create_default_context()
    ca.configure_trust(context)
    return context


def listening(context, serving):
    """Return a `connect` for a server that completes the handshake and sends nothing."""

    async def connect(host, port):
        await trio.lowlevel.checkpoint()
        ours, theirs = trio.testing.memory_stream_pair()
        serving.start_soon(handshake, trio.SSLStream(theirs, context, server_side=True))
        return ours

    async def handshake(stream):
        try:
            await stream.do_handshake()
            await stream.receive_some()
        except trio.BrokenResourceError:
            pass
        finally:
            await trio.aclose_forcefully(stream)

    return connect
