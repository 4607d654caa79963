"""Connection strings of the .NET client: accepted and refused keys."""

from contextlib import suppress

import pytest
from hypothesis import given, strategies as st

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.connection_strings import parse_connection_string
from trio_extreme.model.nodes import Seed
from trio_extreme.model.settings import Settings


@pytest.mark.parametrize(
    ("text", "found"),
    [
        (
            "ConnectTo=tcp://admin:changeit@h:1114",
            {"host": "h", "port": 1114, "username": "admin", "password": "changeit"},
        ),
        ("connect to = tcp://h ;", {"host": "h"}),
        ("ConnectTo=discover://es.example:2113", {"cluster_dns": "es.example", "gossip_port": 2113}),
        (
            "GossipSeeds=h1:2113, https://h2:2114",
            {"nodes": (Seed("h1", 2113), Seed("h2", 2114, tls=True))},
        ),
        ("ClusterDns=es.example;ExternalGossipPort=30778", {"cluster_dns": "es.example", "gossip_port": 30778}),
        ('DefaultUserCredentials="admin:c;""h"', {"username": "admin", "password": 'c;"h'}),
        ("DefaultUserCredentials='a:b''c'", {"username": "a", "password": "b'c"}),
        ("Heartbeat Timeout=1500;HEARTBEATINTERVAL=750", {"heartbeat_timeout": 1.5, "heartbeat_interval": 0.75}),
        ("GossipTimeout=500;ClientConnectionTimeout=2000", {"gossip_timeout": 0.5, "connect_timeout": 2.0}),
        ("ReconnectionDelay=100;OperationTimeout=7000", {"reconnect_delay": 0.1, "attempt_timeout": 7.0}),
        ("MaxReconnections=-1;MaxDiscoverAttempts=2147483647", {"max_attempts": None, "first_attempts": None}),
        ("MaxReconnections=5;MaxConcurrentItems=9", {"max_attempts": 5, "max_in_flight": 9}),
        ("UseSslConnection=True;TargetHost=node1", {"tls": True, "tls_server_name": "node1"}),
        ("UseSslConnection=false", {"tls": None}),
        ("NodePreference=Slave", {"mode": "read"}),
        ("NodePreference=leader", {"mode": "write"}),
        ("NodePreference=Random", {"mode": "any"}),
        ("OperationTimeout=60000", {"attempt_timeout": 60.0, "operation_timeout": 60.0}),
        ("OperationTimeout=0", {"attempt_timeout": 1e9, "operation_timeout": 1e9}),
        ("ReconnectionDelay=10000", {"reconnect_delay": 10.0, "max_reconnect_delay": 10.0}),
        ("MaxReconnections=0", {"max_attempts": 0}),
        ("UseSslConnection=false;ValidateServer=false", {"tls": None}),
        ("SkipCertificateValidation=true;UseSslConnection=False", {"tls": None}),
        ("RetryAuthenticationOnTimeout=true", {}),
        # These change nothing here.
        ("VerboseLogging=false;RequireMaster=true;ValidateServer=true;CompatibilityMode=", {}),
    ],
)
def test_what_is_understood(text, found):
    assert parse_connection_string(text) == found
    assert Settings.from_url(text) == Settings(**found)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("ConnectTo=tcp://u:secret@h;GossipSeeds=h:2113", "either ConnectTo or GossipSeeds"),
        ("ConnectTo=http://u:secret@h", "ConnectTo must be tcp://"),
        (
            "HartbeatTimeout=secret",
            "unknown key 'HartbeatTimeout' of a connection string; did you mean HeartbeatTimeout",
        ),
        ("Zzz=secret", "unknown key 'Zzz' .* known are ClientConnectionTimeout, "),
        ("HeartbeatTimeout=secret", "value of HeartbeatTimeout does not fit"),
        ("UseSslConnection=secret", "value of UseSslConnection"),
        ("NodePreference=secret", "value of NodePreference"),
        ("DefaultUserCredentials=secret", "value of DefaultUserCredentials"),
        ("ConnectTo=tcp://h;secret", "key=value"),
        ("MaxRetries=10", "value of MaxRetries cannot be honoured: a call is retried until operation_timeout"),
        ("ValidateServer=false", "value of ValidateServer cannot be honoured: certificates are always checked"),
        ("RequireMaster=false", "pass require_master="),
        ("VerboseLogging=true", "logger"),
        ("QueueTimeout=5", "operation_timeout"),
        # The ; is missing.
        ("GossipSeeds=h1:2113 DefaultUserCredentials=admin:secret", "write the nodes like"),
        ("HeartbeatTimeout=5 DefaultUserCredentials=admin:secret", "is the ; after it missing"),
    ],
)
def test_what_is_refused_and_never_shown(text, words):
    with pytest.raises(InvalidArgument, match=words) as caught:
        parse_connection_string(text)
    assert "secret" not in str(caught.value)


@given(st.text(st.sampled_from("ConetT=;:'\"/h1, @\x00")))
def test_any_text_is_understood_or_an_invalid_argument(text):
    with suppress(InvalidArgument):
        parse_connection_string(f"ConnectTo={text}")


@pytest.mark.parametrize("key", ["ClusterDns", "TargetHost", "ConnectTo"])
def test_a_password_after_a_host_is_not_shown(key):
    start = "tcp://h" if key == "ConnectTo" else "h"
    with pytest.raises(InvalidArgument) as caught:
        Settings.from_url(f"{key}={start} DefaultUserCredentials=admin:secret")
    assert "secret" not in str(caught.value)


def test_settings_take_one_as_a_url():
    settings = Settings.from_url("ConnectTo=discover://admin:changeit@es.example:2114; HeartbeatTimeout=1500")
    assert settings == Settings(
        cluster_dns="es.example", gossip_port=2114, username="admin", password="changeit", heartbeat_timeout=1.5
    )
