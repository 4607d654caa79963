"""Connection strings of the gRPC clients."""

import ssl

import pytest

from trio_extreme import InvalidArgument, Settings
from trio_extreme.model.nodes import Seed


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("esdb://localhost:2113?tls=false", Settings(grpc=True, port=2113, http_port=2113)),
        ("kurrentdb://h", Settings(grpc=True, host="h", port=2113, tls=True)),
        (" esdb://h?tls=false\n", Settings(grpc=True, host="h", port=2113)),
        ("ESDB://h:1?TLS=false", Settings(grpc=True, host="h", port=1, http_port=1)),
        (
            "esdb://jane:s%3Fsame@h?tls=false",
            Settings(grpc=True, host="h", port=2113, username="jane", password="s?same"),
        ),
        ("esdb+discover://es.example.com", Settings(grpc=True, cluster_dns="es.example.com", tls=True)),
        (
            "esdb://a:1,b?tls=false&nodePreference=follower",
            Settings(grpc=True, nodes=[Seed("a", 1), Seed("b")], mode="read"),
        ),
        (
            (
                "esdb://h?tls=false&defaultDeadline=5000&gossipTimeout=3&keepAliveInterval=1000&keepAliveTimeout=500"
                "&connectionName=me&maxDiscoverAttempts=3&discoveryInterval=500&throwOnAppendFailure=false"
            ),
            Settings(
                grpc=True,
                host="h",
                port=2113,
                operation_timeout=5,
                gossip_timeout=3,
                heartbeat_interval=1,
                heartbeat_timeout=0.5,
                connection_name="me",
                first_attempts=3,
                reconnect_delay=0.5,
            ),
        ),
    ],
)
def test_what_it_means(url, expected):
    assert Settings.from_url(url) == expected


def test_a_server_whose_certificate_is_not_checked():
    tls = Settings.from_url("esdb://h?tlsVerifyCert=false").tls
    assert isinstance(tls, ssl.SSLContext)
    assert (tls.verify_mode, tls.check_hostname) == (ssl.CERT_NONE, False)


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("esdb://u:sec/ret@h", "write / . # @ in a password with %"),
        ("esdb://u:secret@h?keepAliveIntervall=1", "did you mean 'keepAliveInterval'"),
        ("esdb://u:secret@h,u:secret@i", "write the user once"),
        ("esdb://u:secret@h?tls=yes", "tls must be true or false, not 'yes'"),
        ("esdb://u:secret@h?nodePreference=best", "nodePreference must be leader, follower"),
        ("esdb://u:secret@h?tlsCaFile=/nothing.pem", "must be files in PEM format"),
    ],
)
def test_what_means_nothing(url, words):
    with pytest.raises(InvalidArgument, match=words) as info:
        Settings.from_url(url)
    assert "secret" not in str(info.value)
    assert "sec/ret" not in str(info.value)
