"""Addresses of seeds, and the mapping of advertised addresses."""

import pytest

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.nodes import Seed, map_endpoint, read_seed


@pytest.mark.parametrize(
    ("value", "seed", "text"),
    [
        ("h", Seed("h", 2113), "h:2113"),
        ("h:2114", Seed("h", 2114), "h:2114"),
        (("h", 2114), Seed("h", 2114), "h:2114"),
        ("https://h:2114/", Seed("h", 2114, tls=True), "https://h:2114"),
        (("http://h", 2114), Seed("h", 2114, tls=False), "http://h:2114"),
        ("[::1]:2114", Seed("::1", 2114), "[::1]:2114"),
        (("::1", 2114), Seed("::1", 2114), "[::1]:2114"),
        (Seed("h", 1), Seed("h", 1), "h:1"),
        (("h", "2114"), Seed("h", 2114), "h:2114"),
        ({"host": "h", "port": 2114}, Seed("h", 2114), "h:2114"),
    ],
)
def test_every_form_of_a_seed_is_parsed(value, seed, text):
    assert read_seed(value) == seed
    assert str(seed) == text


INVALID_TEXTS = ["", ":2113", "h:x", "h:0", "h:70000", "h/path", "ftp://h", "h?x=1", "http://u:secret@h:2113"]
INVALID_TUPLES = [("h", 0), ("h", "x"), ("h", True), ("h",), ("", 2113), ("h", 1, 2, 3)]


@pytest.mark.parametrize("value", [*INVALID_TEXTS, *INVALID_TUPLES, 5, None])
def test_an_invalid_seed_is_refused_without_showing_a_password(value):
    with pytest.raises(InvalidArgument, match=r"^nodes: give the address of a node's gossip as 'host:2113'") as caught:
        read_seed(value)
    assert "secret" not in str(caught.value)


def test_endpoint_map_is_a_mapping_or_a_function():
    table = {("10.0.0.1", 1113): ("localhost", 31113)}
    assert map_endpoint(None, "10.0.0.1", 1113) == ("10.0.0.1", 1113)
    assert map_endpoint(table, "10.0.0.1", 1113) == ("localhost", 31113)
    assert map_endpoint(table, "10.0.0.2", 1113) == ("10.0.0.2", 1113)
    assert map_endpoint(lambda host, port: (f"{host}.example", port + 1), "n", 1113) == ("n.example", 1114)
    for wrong in (None, "localhost:1", ("h", 0), ("h", "1"), (1, 1)):
        with pytest.raises(
            InvalidArgument, match=r"^endpoint_map must return \(host, port\), not .* for \('n', 1113\)"
        ):
            map_endpoint(lambda _host, _port, wrong=wrong: wrong, "n", 1113)
