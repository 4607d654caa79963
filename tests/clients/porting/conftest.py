"""A node with TLS and projections, and both clients as its administrator."""

import ssl

import kurrentdbclient
import pytest
import trustme

from tests.clients.porting.store import Store
from trio_extreme import blocking
from trio_extreme.embedded import User
from trio_extreme.testing import serve_event_store


@pytest.fixture(params=["23.10", "26.1"])
def version(request):
    return request.param


@pytest.fixture(scope="session")
def authority():
    return trustme.CA()


@pytest.fixture
def server(version, authority):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    users = {"shop": User("a%41b")}
    with serve_event_store(version=version, http_tls=context, projections=True, users=users) as started:
        yield started


@pytest.fixture
def url(server, authority, tmp_path):
    ca_file = tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(ca_file)
    return f"kurrentdb://admin:changeit@127.0.0.1:{server.settings.http_port}?tlsCaFile={ca_file}"


@pytest.fixture
def official(url):
    with kurrentdbclient.KurrentDBClient(url) as client:
        yield client


@pytest.fixture
def conn(url):
    with blocking.open_connection(url) as opened:
        yield opened


@pytest.fixture
def admin(url):
    with blocking.open_admin(url) as opened:
        yield opened


@pytest.fixture
def store(server, official):
    return Store(server, official)
