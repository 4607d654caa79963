"""Settings: the defaults, what is refused and how errors name it, and which values never show."""

from dataclasses import FrozenInstanceError, fields

import pytest

from trio_extreme import Credentials, InvalidArgument, Settings

# The table of the documents: programs that set nothing rely on it.
DEFAULTS = {
    "host": "localhost",
    "port": 1113,
    "http_host": "",
    "http_port": 2113,
    "protocol_version": 4,
    "connect_timeout": 3.0,
    "gossip_timeout": 1.0,
    "identify_timeout": 2.0,
    "reconnect_delay": 0.1,
    "max_reconnect_delay": 5.0,
    "opening_timeout": 30.0,
    "first_attempts": 0,
    "heartbeat_interval": 2.0,
    "heartbeat_timeout": 3.0,
    "attempt_timeout": 7.0,
    "operation_timeout": 30.0,
    "close_timeout": 0.8,
    "max_in_flight": 5000,
    "max_queued_bytes": 64 * 1024 * 1024,
    "max_frame_size": 64 * 1024 * 1024,
    "buffer_events": 1000,
    "buffer_bytes": 8 * 1024 * 1024,
    "page_size": 500,
    "first_page_size": 8,
}
SECONDS = [name for name, value in DEFAULTS.items() if isinstance(value, float)]
PORTS = ["port", "http_port"]
WHOLE = [*(name for name, value in DEFAULTS.items() if isinstance(value, int) and name not in PORTS), "max_attempts"]
MAY_BE_ZERO = ["reconnect_delay", "max_reconnect_delay", "close_timeout", "first_attempts", "max_attempts"]
TEXTS = ["host", "http_host", "username", "password", "token", "connection_name"]


def assert_refused(message, **settings):
    """The constructor refuses it, with an error that begins with the name of the argument and shows no secret."""
    with pytest.raises(InvalidArgument, match=f"^{message}") as caught:
        Settings(**settings)
    assert "secret" not in str(caught.value)


def test_defaults():
    settings = Settings()
    assert {name: getattr(settings, name) for name in DEFAULTS} == DEFAULTS
    assert (settings.credentials, settings.max_attempts) == (None, None)


def test_credentials():
    assert Settings(username="u", password="p").credentials == Credentials("u", "p")
    assert Settings(username="u").credentials == Credentials("u", "")
    assert Settings(token="t").credentials == Credentials(token="t")


@pytest.mark.parametrize("value", [-1, -0.1, float("nan"), float("inf"), "1", None, True])
def test_times_are_seconds(value):
    for name in SECONDS:
        assert_refused(f"{name} must be a number of seconds from .* not {value!r}", **{name: value})


@pytest.mark.parametrize("value", [-1, 1.5, "1", True])
def test_counts_are_whole_numbers(value):
    for name in WHOLE:
        assert_refused(f"{name} must be a whole number from .* not {value!r}", **{name: value})


def test_only_some_settings_may_be_zero():
    for name in (*SECONDS, *WHOLE):
        if name in MAY_BE_ZERO:
            assert getattr(Settings(**{name: 0}), name) == 0
        else:
            assert_refused(f"{name} must be", **{name: 0})


def test_no_limit_to_attempts():
    for name in ("first_attempts", "max_attempts"):
        assert getattr(Settings(**{name: None}), name) is None
        assert getattr(Settings.from_url(f"tcp://h?{name}=None"), name) is None


def test_ports_may_be_text():
    settings = Settings(port="1114", http_port="2114")
    assert (settings.port, settings.http_port) == (1114, 2114)
    for value in (0, 65_536, "0", "65536", "9" * 5000, "x", "", "-1", 1.0, None, True):
        assert_refused("port must be a whole number from 1 to 65,535, not ", port=value)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("page_size", 4097),
        ("first_page_size", 4097),
        ("max_frame_size", 64 * 1024 * 1024 + 1),
        ("max_frame_size", 1023),
    ],
)
def test_limits_are_named(name, value):
    assert_refused(f"{name} must be a whole number from .* to .*, not {value}", **{name: value})


@pytest.mark.parametrize(
    ("name", "value"),
    [("gossip_timeout", 300), ("reconnect_delay", 2_000), ("operation_timeout", 7_000), ("heartbeat_interval", 750)],
)
def test_times_that_look_like_milliseconds_cause_a_warning(name, value):
    with pytest.warns(UserWarning, match=f"{name}={value}: times are in seconds.*{name}={value / 1000:g}") as caught:
        assert getattr(Settings(**{name: value}), name) == value
    assert caught[0].filename == __file__


def test_plausible_long_times_cause_no_warning():
    Settings(operation_timeout=3600, max_reconnect_delay=600, heartbeat_interval=60, attempt_timeout=1e9)


def test_flags():
    for value in (None, 0, 1, "true"):
        assert_refused(f"read_only must be True or False, not {value!r}", read_only=value)
        assert_refused(f"grpc must be True or False, not {value!r}", grpc=value)
    assert not Settings.from_url("tcp://h?read_only=False").read_only
    for text in ("1", "yes", ""):
        with pytest.raises(InvalidArgument, match=f"read_only must be true or false, not '{text}'"):
            Settings.from_url(f"tcp://h?read_only={text}")


def test_texts_are_strings_that_can_be_sent():
    for name in TEXTS:
        assert_refused(f"{name} must be a string, not bytes", **{name: b"secret"})
        assert_refused(f"{name}: half of a surrogate pair", **{name: "\ud800"})
    assert Settings(connection_name="\u0160" * 1000).connection_name == "\u0160" * 1000
    assert_refused("connection_name must have at most 1000 characters, not 1001", connection_name="n" * 1001)


def test_invalid_credentials_are_refused():
    assert_refused("password: give a username too", password="secret")
    assert_refused("username: 256 bytes", username="u" * 256)
    assert_refused("password: 300 bytes", username="u", password="secret" * 50)
    assert_refused("credentials: ", username="u", token="secret")


@pytest.mark.parametrize(
    ("host", "remedy"),
    [
        ("", "like 'localhost'"),
        ("eventstore://h", r"Settings\.from_url\(\)"),
        ("h1,h2", "for several nodes use nodes="),
        ("h1 h2", "leave out the spaces"),
        ("localhost:1114", "give the port as an argument of its own"),
        ("admin:secret@h", "give the user as username="),
        ("h/path", "leave out the path"),
        ("h DefaultUserCredentials=admin:secret", "not shown"),
    ],
)
def test_invalid_hosts_are_refused_with_a_remedy(host, remedy):
    assert_refused(f"host must be the name or address .*{remedy}", host=host)
    if host:
        assert_refused(f"cluster_dns must be .*{remedy}", cluster_dns=host)


def test_spaces_around_an_address_are_ignored():
    assert Settings(host="h\n", port=" 1114") == Settings(host="h", port=1114)
    assert Settings.from_url("eventstore://h:1114\n") == Settings(host="h", port=1114)
    assert Settings(nodes=["h1 ", (" h2", 2114)]) == Settings(nodes=["h1", ("h2", 2114)])


def test_ipv6_addresses():
    assert Settings(host="[::1]").host == "::1"


def test_repr_shows_no_secret():
    for settings in (Settings(username="u", password="secret"), Settings(token="secret")):
        assert "secret" not in repr(settings) + str(settings)


def test_replace_returns_a_checked_copy():
    settings = Settings(username="u", password="p")
    other = settings.replace(port=1114)
    assert (other.port, other.password, settings.port) == (1114, "p", 1113)
    with pytest.raises(InvalidArgument, match="port"):
        settings.replace(port=0)
    with pytest.raises(FrozenInstanceError):
        settings.port = 5


def test_every_setting_is_a_url_option():
    for name in DEFAULTS.keys() - {"host", "port"}:
        value = DEFAULTS[name]
        assert getattr(Settings.from_url(f"tcp://h?{name}={value}"), name) == value
    # The settings for clusters and TLS have their own tests.
    others = {"nodes", "cluster_dns", "gossip_port", "mode", "endpoint_map", "tls", "tls_server_name", "gossip_tls"}
    others.add("get_credentials")
    others |= {"max_attempts", "read_only", "grpc"}
    assert DEFAULTS.keys() | {*TEXTS, *others} == {field.name for field in fields(Settings)}
    for name in ("host", "password", "token"):
        with pytest.raises(InvalidArgument, match="unknown option"):
            Settings.from_url(f"tcp://h?{name}=secret")
