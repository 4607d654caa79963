"""Certificates and TLS connections for tests."""

import ssl
from typing import NamedTuple

import trio
import trustme

NAME = "node.example"


class TlsContexts(NamedTuple):
    """The TLS contexts of a server and of a client that trusts it."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    certificate: trustme.LeafCert


def make_tls_contexts(*names):
    """Issue a certificate from a new authority."""
    authority = trustme.CA()
    certificate = authority.issue_cert(*(names or (NAME,)))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    certificate.configure_cert(server)
    client = ssl.create_default_context()
    authority.configure_trust(client)
    return TlsContexts(server, client, certificate)


def write_files(secret, folder):
    """The certificate and its key as files."""
    paths = folder / "cert.pem", folder / "key.pem"
    blobs = secret.certificate.cert_chain_pems[0], secret.certificate.private_key_pem
    for path, blob in zip(paths, blobs, strict=True):
        blob.write_to_path(path)
    return str(paths[0]), str(paths[1])


def over_tls(connect, context, name=NAME):
    """Wrap a connect function in TLS."""

    async def connect_securely(host, port):
        stream = trio.SSLStream(await connect(host, port), context, server_hostname=name, https_compatible=True)
        try:
            await stream.do_handshake()
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        return stream

    return connect_securely
