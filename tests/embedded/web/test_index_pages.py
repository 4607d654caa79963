"""The node stores the definitions of user-defined indexes in the streams that a server uses."""

import pytest

from tests.support.copying import read
from tests.support.user_indexes import DEFINITION, ask_index
from trio_extreme import open_connection
from trio_extreme.embedded import User, open_node

pytestmark = [pytest.mark.versions("26.2"), pytest.mark.node_options(users={"jane": User("secret")})]


async def test_each_change_is_stored_once_in_both_streams(node):
    for _ in range(2):
        assert await ask_index(node, "POST", "orders", DEFINITION) == (200, {})
    _, shown = await ask_index(node, "GET", "orders")
    assert (shown["index"]["filter"], shown["index"]["state"]) == (DEFINITION["filter"], "INDEX_STATE_STOPPED")
    for _ in range(2):
        assert await ask_index(node, "DELETE", "orders") == (200, {})
    assert (await ask_index(node, "GET", "orders"))[0] == 404
    async with open_connection(node.connection_string, connect=node.connect) as conn:
        for stream in ("$UserIndex-orders", "$all-indexes"):
            stored = [(event.type, event.json()["name"]) for event in await read(conn, stream)]
            assert stored == [("$IndexCreated", "orders"), ("$IndexDeleted", "orders")]


@pytest.mark.parametrize(
    ("method", "name", "body", "status", "words"),
    [
        ("POST", "other", {"filter": "rec => true"}, 501, "embedded node cannot build"),
        ("POST", "Other", DEFINITION, 400, "lowercase"),
        ("POST", "other", [], 400, "JSON object"),
        ("POST", "orders", DEFINITION | {"filter": "rec => true"}, 409, "already exists"),
        ("DELETE", "other", None, 404, "does not exist"),
    ],
)
async def test_a_request_is_rejected(node, *, method, name, body, status, words):
    await ask_index(node, "POST", "orders", DEFINITION)
    found, answer = await ask_index(node, method, name, body)
    assert (found, words in answer["message"]) == (status, True)


async def test_a_plain_user_may_only_look(node):
    await ask_index(node, "POST", "orders", DEFINITION)
    requests = [("GET", "orders", None), ("POST", "other", DEFINITION), ("DELETE", "orders", None)]
    assert [(await ask_index(node, *one, login=("jane", "secret")))[0] for one in requests] == [200, 401, 401]


async def test_an_older_server_has_no_such_page(autojump_clock):
    async with open_node(port=None, version="23.10") as node:
        assert (await ask_index(node, "POST", "orders", DEFINITION))[0] == 404
