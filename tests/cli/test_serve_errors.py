"""`trio-extreme serve` reports its own bugs, and copes with a password that was changed in its file."""

import json
import logging
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.embedded.web.visiting import ADMIN, basic
from tests.support.command_line import serving
from trio_extreme.embedded.web.node_pages import NodePages


def status_of(served, method, path, login=ADMIN, body=None):
    with closing(HTTPConnection("127.0.0.1", served["http_port"], timeout=10)) as web:
        headers = dict([basic(*login)] if login else []) | {"content-type": "application/json"}
        web.request(method, path, body and json.dumps(body), headers)
        return web.getresponse().status


def test_a_crashed_handler_is_printed_without_a_terminal(monkeypatch):
    monkeypatch.setattr(NodePages, "ping", lambda *_: 1 / 0)
    # The helpers of these tests take any traceback for a crash of the command.
    monkeypatch.setattr(logging.Formatter, "formatException", lambda _, info: info[0].__name__)
    with serving() as served:
        assert status_of(served, "GET", "/ping") == 500
    assert "failed to answer GET /ping" in served["err"]
    assert "ZeroDivisionError" in served["err"]


@pytest.mark.long
def test_the_page_needs_the_password_that_is_in_the_file(tmp_path):
    persist = ("--persist", str(tmp_path / "node.db"))
    with serving(*persist) as served:
        assert status_of(served, "POST", "/users/admin/command/reset-password", body={"newPassword": "own"}) == 200
    with serving(*persist) as served:
        assert status_of(served, "GET", "/web/index.html", login=None) == 404
    assert "--user admin:PASSWORD" in served["err"]
    with serving(*persist, "--user", "admin:own") as served:
        assert status_of(served, "GET", "/web/view/stream?name=%24user-admin", login=None) == 401
        assert status_of(served, "GET", "/web/view/stream?name=%24user-admin", login=("admin", "own")) == 200
