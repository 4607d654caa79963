"""Routing, authentication and content negotiation."""

import logging

import pytest

from tests.embedded.raw_client import Server
from tests.embedded.web.visiting import ADMIN, ask, basic
from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS, User
from trio_extreme.embedded.web.http import ANY_USER, JSON, TEXT, Web, plain

TOKEN = "a.b.c"


@pytest.fixture
def web():
    server = Server("20.10", tokens={TOKEN: "admin"})
    server.users["jane"] = User("secret")
    return Web(server.service)


def echo(visit):
    return plain(200, "|".join(f"{name}={value}" for name, value in {**visit.parts, **visit.query}.items()))


def show_login(visit):
    return plain(200, visit.identity.login if visit.identity else "nobody")


@pytest.mark.parametrize(
    ("target", "status", "body"),
    [
        ("/streams", 200, b""),
        ("/streams/", 404, b""),
        ("/streams?a=1&b=x%20y", 200, b"a=1|b=x y"),
        ("http://node:2113/streams", 200, b""),
        ("/streams/people", 200, b"stream=people"),
        ("/streams/%24ce-a%2Fb", 200, b"stream=$ce-a/b"),
        ("/streams/people/0", 404, b""),
        ("/", 404, b""),
        ("/Streams", 404, b""),
        ("*", 404, b""),
        ("//[", 404, b""),
    ],
)
def test_a_path_leads_to_its_page(web, target, status, body):
    web.add("GET", "/streams", echo)
    web.add("GET", "/streams/{stream}", echo)
    response = ask(web, target)
    assert (response.status, response.body) == (status, body)


@pytest.mark.parametrize(
    ("headers", "statuses"),
    [
        ({}, (200, 401, 401)),
        (dict([basic(*ADMIN)]), (200, 200, 200)),
        (dict([basic("jane", "secret")]), (200, 200, 401)),
        (dict([basic("jane", "wrong")]), (401, 401, 401)),
        (dict([basic("john", "secret")]), (401, 401, 401)),
        ({"authorization": f"Bearer {TOKEN}"}, (200, 200, 200)),
        ({"authorization": "bearer x"}, (401, 401, 401)),
        ({"authorization": "Basic ?"}, (401, 401, 401)),
        ({"authorization": "Basic /w=="}, (401, 401, 401)),
        ({"authorization": "Basic"}, (401, 401, 401)),
        ({"authorization": "Digest x"}, (401, 401, 401)),
        (dict([basic("", "")]), (401, 401, 401)),
    ],
    ids=str,
)
def test_pages_check_credentials_and_roles(web, headers, statuses):
    web.add("GET", "/open", show_login)
    web.add("GET", "/users", show_login, roles=ANY_USER)
    web.add("GET", "/admin", show_login, roles=frozenset((ADMINS, OPERATORS)))
    answers = [ask(web, target, *headers.items()) for target in ("/open", "/users", "/admin")]
    assert tuple(response.status for response in answers) == statuses


def test_old_servers_refuse_bearer_tokens():
    web = Web(Server("5.0", tokens={TOKEN: "admin"}).service)
    web.add("GET", "/show_login", show_login)
    assert ask(web, "/show_login", ("authorization", f"Bearer {TOKEN}")).status == 401


@pytest.mark.parametrize(
    ("target", "accept", "content_type"),
    [
        ("/page", None, JSON),
        ("/page", "*/*", JSON),
        ("/page", "text/html, text/plain;q=0.9, application/json;q=0.8", TEXT),
        ("/page?format=text", "application/json", TEXT),
        ("/page?format=json", "text/plain", JSON),
        ("/page?format=xml", None, None),
        ("/page", "image/png", None),
        ("/data?format=json", None, JSON),
        ("/data?format=text", None, None),
        ("/data", "text/plain", None),
    ],
)
def test_the_content_type_is_negotiated(web, target, accept, content_type):
    web.add("GET", "/page", lambda visit: plain(200, visit.content_type), kinds=(JSON, TEXT))
    web.add("GET", "/data", lambda visit: plain(200, visit.content_type))
    response = ask(web, target, *([("accept", accept)] if accept else []))
    assert (response.status, response.body.decode()) == ((406, "") if content_type is None else (200, content_type))


def test_a_bug_in_a_page_is_logged_and_answered_with_500(web, caplog):
    web.add("GET", "/bug", lambda _: 1 / 0)
    with caplog.at_level(logging.ERROR, "trio_extreme.embedded"):
        response = ask(web, "/bug")
    assert (response.status, b"ZeroDivisionError" in response.body) == (500, True)
    assert "failed to answer GET /bug" in caplog.text
