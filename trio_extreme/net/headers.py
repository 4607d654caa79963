"""The values of headers that HTTP/1.1 and gRPC share."""

import re
from base64 import b64encode
from urllib.parse import quote

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.secrets import Secret
from trio_extreme.model.values import Credentials, as_str

NOT_IN_HEADERS = re.compile(r"[^\t -~]")


def authorization(credentials: Credentials) -> Secret[str]:
    """Return the value of the header `authorization`, which gRPC has too. Keep it wrapped until it is written.

    Raises `InvalidArgument` for a token with a control character. Over HTTP/2, that would end the whole connection.
    """
    if found := NOT_IN_HEADERS.search(credentials.token):
        msg = f"token: its character {found.end()} is a line break or another that HTTP does not allow; remove it"
        raise InvalidArgument(msg)
    if credentials.token:
        return Secret(f"Bearer {credentials.token}")
    return Secret("Basic " + b64encode(f"{as_str(credentials.login)}:{as_str(credentials.password)}".encode()).decode())


def ascii_authority(address: str) -> str:
    """Return `host:port` as a header can hold it: an international name in its ASCII form (IDNA)."""
    if address.isascii():
        return address
    host, colon, port = address.rpartition(":")
    try:
        return f"{host.encode('idna').decode()}{colon}{port}"
    except UnicodeError:
        return quote(address, safe=":")
