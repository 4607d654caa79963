"""Environment variables that are combined with a URL, or have kept their quotes."""

import ssl

import pytest
import trustme

from trio_extreme import CertificateRefused, InvalidArgument, Settings, open_connection
from trio_extreme.embedded import open_node

CA = trustme.CA()
URL = "esdb://127.0.0.1:2113"


@pytest.fixture
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    CA.cert_pem.write_to_path("ca.pem")
    trustme.CA().cert_pem.write_to_path("other.pem")
    user = CA.issue_cert("billing")
    user.private_key_and_cert_chain_pem.write_to_path("both.pem")
    user.cert_chain_pems[0].write_to_path("user.crt")
    user.private_key_pem.write_to_path("user.key")


async def ping(**variables):
    """Connect to a node that requires a client certificate."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    CA.issue_cert("127.0.0.1").configure_cert(server)
    CA.configure_trust(server)
    server.verify_mode = ssl.CERT_REQUIRED
    settings = Settings.from_env({f"TRIO_EXTREME_{name}": text for name, text in variables.items()}, first_attempts=1)
    async with (
        open_node(port=None, version="26.1", http_tls=server) as node,
        open_connection(settings, connect=node.connect) as conn,
    ):
        await conn.ping()


@pytest.mark.usefixtures("_files", "autojump_clock")
class TestClientCertificate:
    @pytest.mark.parametrize("more", [{}, {"TLS": "true"}])
    @pytest.mark.parametrize("query", ["userCertFile=both.pem", "userCertFile=user.crt&userKeyFile=user.key"])
    async def test_it_is_kept_with_a_ca_file(self, query, more):
        await ping(URL=f"{URL}?{query}", TLS_CA_FILE="ca.pem", **more)

    async def test_it_is_kept_with_the_cas_of_the_system(self, monkeypatch):
        monkeypatch.setenv("SSL_CERT_FILE", "ca.pem")
        await ping(URL=f"{URL}?userCertFile=both.pem&tlsCaFile=other.pem", TLS="true")

    @pytest.mark.parametrize("variables", [{"TLS_CA_FILE": "other.pem"}, {"TLS": "true"}])
    @pytest.mark.parametrize("trust", ["tlsCaFile=ca.pem", "tlsVerifyCert=false"])
    async def test_the_variables_decide_which_server_is_trusted(self, trust, variables):
        with pytest.raises(CertificateRefused):
            await ping(URL=f"{URL}?userCertFile=both.pem&{trust}", **variables)

    async def test_it_does_not_keep_tls_on(self):
        variables = {"TRIO_EXTREME_URL": f"{URL}?userCertFile=both.pem", "TRIO_EXTREME_TLS": "false"}
        assert Settings.from_env(variables).tls is False


def test_a_variable_turns_verification_on_again():
    variables = {"TRIO_EXTREME_URL": f"{URL}?tlsVerifyCert=false", "TRIO_EXTREME_TLS": "true"}
    assert Settings.from_env(variables).tls is True


@pytest.mark.parametrize("quote", "'\"")
@pytest.mark.parametrize(
    ("name", "address"),
    [
        ("URL", "esdb://admin:hunter@db:2113?tls=false"),
        ("URL", "eventstore://admin:hunter@db"),
        ("URL", "ConnectTo=tcp://admin:hunter@db:1113"),
        ("URL", "db"),
    ],
)
def test_an_address_in_quotes_is_told_so(name, address, quote):
    with pytest.raises(InvalidArgument, match=f"(?i){name}: remove the quotes .* docker --env-file") as caught:
        Settings.from_env({f"TRIO_EXTREME_{name}": f"{quote}{address}{quote}\n"})
    assert "hunter" not in str(caught.value)


def test_a_password_may_be_in_quotes():
    assert Settings.from_env({"TRIO_EXTREME_USERNAME": "a", "TRIO_EXTREME_PASSWORD": "'b'"}).password == "'b'"


def test_a_host_in_quotes_does_not_stop_a_program_that_never_uses_it():
    assert Settings.from_env({"TRIO_EXTREME_URL": "eventstore://db", "TRIO_EXTREME_HTTP_HOST": '"web"'}).host == "db"


def test_the_spaces_that_cmd_exe_leaves_are_ignored_except_in_names_and_secrets():
    given = {"READ_ONLY": "true  ", "HOST": "db ", "PORT": "1114 ", "USERNAME": "ann ", "PASSWORD": "secret "}
    settings = Settings.from_env({f"TRIO_EXTREME_{name}": text for name, text in given.items()})
    assert settings == Settings(read_only=True, host="db", port=1114, username="ann ", password="secret ")
