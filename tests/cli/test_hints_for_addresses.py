"""`doctor` and the hints of other commands fit the kind of address."""

import pytest

from tests.embedded.securing import make_tls_contexts
from tests.support.command_line import last_message

pytestmark = [pytest.mark.slow, pytest.mark.node_options(version="20.10")]


@pytest.mark.parametrize("query", ["?tls=false", "?tlsVerifyCert=false"])
@pytest.mark.parametrize("has_tls", [False, True])
def test_doctor_recognises_a_tcp_port(cli, start_server, query, has_tls):
    server = start_server(version="20.10", tls=make_tls_contexts().server if has_tls else None)
    result = cli("doctor", f"esdb://127.0.0.1:{server.port}{query}")
    assert result.code == 3
    # Without TLS in the address, nothing says which certificate to trust.
    is_certain = not (has_tls and query == "?tls=false")
    assert ("is the TCP port of a server" if is_certain else "if this is the server's TCP port") in last_message(result)


@pytest.mark.parametrize("command", ["ping", "user list"])
def test_other_commands_recognise_a_tcp_port(cli, server, command):
    result = cli(f"{command} --url", f"esdb://127.0.0.1:{server.port}?tls=false")
    result.assert_fails(3, "is the TCP port of a server")
    assert f"eventstore://127.0.0.1:{server.port}" in result.err


def test_an_untrusted_certificate_is_explained_with_the_options_of_the_url(cli, start_server):
    server = start_server(version="26.1", http_tls=make_tls_contexts("127.0.0.1").server)
    url = f"esdb://127.0.0.1:{server.http_port}"
    for text in (last_message(cli("doctor", url)), cli("ping --url", url).err):
        assert "tlsCaFile" in text
        assert "tls_" not in text


def test_doctor_names_the_preference_as_the_url_does(cli, server):
    result = cli("doctor", f"esdb+discover://127.0.0.1:{server.http_port}?tls=false")
    assert "(nodePreference=leader)" in result.out
