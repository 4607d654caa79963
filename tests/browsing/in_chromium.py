"""The page in a real browser, beside `trio-extreme serve`: `nox -s browser`."""

import json
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from urllib.parse import quote

import pytest
import trio
from playwright.sync_api import expect, sync_playwright

from tests.browsing.relay import relaying
from tests.cli.shell import Server, Subprocess
from tests.support.postgres import dsn, postgres
from tests.support.rights import store_default_acl
from tests.support.versions import Shop, catch_up, fail_to_add
from trio_extreme import (
    Acl,
    DeadLetter,
    DefaultAcl,
    NakAction,
    NewEvent,
    PersistentSettings,
    Retry,
    SqliteCheckpoints,
    StreamMetadata,
    blocking,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import User
from trio_extreme.listeners.service.overview import PartitionView

__all__ = ["dsn", "postgres"]

OFFLINE = ["--disable-gpu", "--disable-quic", "--disable-sync"]
MARKUP = "<img src=x onerror=alert(1)>"
COUNT = """fromStream('orders').when({
    $init: () => ({n: 0}),
    $any: (state, event) => { if (event.body.error) throw new Error(event.body.error); state.n++; },
})"""
PLACED = partial(NewEvent.json, "Placed", {})


@contextmanager
def serving(file, port=0, http_port=0):
    """Run `trio-extreme serve`, and yield its JSON line."""
    options = ["--port", str(port), "--http-port", str(http_port), "--projections", "--json"]
    options += ["--persist", file] if file else []
    command = [sys.executable, "-m", "trio_extreme", "serve", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield json.loads(process.stdout.readline())
        finally:
            process.send_signal(signal.SIGINT)


@pytest.fixture
def server(tmp_path):
    with serving(tmp_path / "node.db") as server:
        yield server


@pytest.fixture(scope="module")
def browser():
    with sync_playwright() as playwright:
        # Chromium refuses to start as root otherwise. Playwright passes --no-sandbox by itself.
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=OFFLINE)
        yield browser
        browser.close()


@pytest.fixture
def page(browser):
    page = browser.new_page()
    problems = []
    page.on("pageerror", problems.append)
    page.on("dialog", lambda dialog: problems.append(dialog.message))
    yield page
    page.close()
    assert not problems


def append(server, stream, *events):
    async def main():
        async with open_connection(f"eventstore://admin:changeit@127.0.0.1:{server['port']}") as conn:
            await conn.append(stream, events)

    trio.run(main)


def open_view(page, server, view):
    page.goto(f"http://127.0.0.1:{server['http_port']}/web/index.html#/{view}")


def test_the_root_leads_to_the_page(page, server):
    append(server, "people", NewEvent("Born"))
    page.goto(f"http://127.0.0.1:{server['http_port']}/")
    expect(page.get_by_role("link", name="people")).to_be_visible()


def test_new_events_appear_at_the_top(page, server):
    append(server, "people", NewEvent.json("Born", {"name": "Pera"}))
    open_view(page, server, "stream?name=people")
    expect(page.locator("summary")).to_have_count(1)
    append(server, "people", NewEvent.json("Moved", {"to": "Novi Sad"}))
    expect(page.locator("summary").first).to_contain_text("Moved")
    expect(page.get_by_text("Novi Sad")).to_be_hidden()
    page.get_by_role("button", name="Unfold all").click()
    expect(page.get_by_text("Novi Sad")).to_be_visible()


def test_a_link_leads_to_its_event_and_back(page, server):
    append(server, "order-1", NewEvent("Placed"))
    open_view(page, server, "stream?name=$ce-order")
    page.get_by_role("link", name="#0").click()
    page.get_by_role("link", name="order-1 #0").click()
    expect(page).to_have_url(re.compile("name=order-1&number=0"))
    page.go_back()
    expect(page.get_by_role("link", name="$ce-order #0")).to_be_visible()


def test_correlated_events_are_drawn_by_cause(page, server):
    as_json = partial(NewEvent.json, data={})
    cause = as_json("Placed", metadata={"$correlationId": "c-1"})
    effect = as_json("Paid", metadata={"$correlationId": "c-1", "$causationId": str(cause.id)})
    append(server, "order-1", cause)
    append(server, "payment-1", effect)
    append(server, "order-2", as_json("Placed", metadata={"$correlationId": "c-2"}))
    open_view(page, server, "event?name=order-1&number=0")
    expect(page.locator(".causes li")).to_contain_text(["order-1 #0", "payment-1 #0"])
    expect(page.locator(".causes path")).to_have_count(1)


def test_markup_stays_text(page, server):
    append(server, MARKUP, NewEvent(MARKUP, json.dumps({MARKUP: MARKUP}).encode(), metadata=MARKUP.encode()))
    for view in ("streams", "log", f"stream?name={MARKUP}", f"event?name={MARKUP}&number=0", "chart"):
        open_view(page, server, view)
        expect(page.get_by_text(MARKUP).locator("visible=true").first).to_be_visible()
    assert page.locator("img").count() == 0


def test_a_lost_server_is_reported_until_it_is_back(page, tmp_path):
    file = tmp_path / "node.db"
    with serving(file) as server:
        append(server, "people", NewEvent("Born"))
        open_view(page, server, "log")
        expect(page.locator("summary")).to_have_count(1)
    expect(page.get_by_role("status")).to_contain_text("lost")
    with serving(file, server["port"], server["http_port"]) as server:
        append(server, "people", NewEvent("Moved"))
        expect(page.locator("summary")).to_have_count(2, timeout=10_000)
        expect(page.get_by_role("status")).to_be_empty()


def test_a_stream_can_be_opened_at_any_number(page, server):
    append(server, "people", *[NewEvent("Born") for _ in range(300)])
    open_view(page, server, "stream?name=people")
    page.get_by_label("jump to number").fill("99")
    page.keyboard.press("Enter")
    expect(page.locator("summary").first).to_contain_text("#99")
    expect(page.get_by_role("button", name="Unfold all")).to_have_attribute("aria-pressed", "false")
    page.get_by_role("button", name="Older").click()
    expect(page.locator("summary")).to_have_count(100)


def test_a_page_that_stays_open_keeps_only_the_newest_rows(page, server):
    open_view(page, server, "stream?name=people")
    for last in range(47, 576, 48):
        append(server, "people", *[NewEvent("Born") for _ in range(48)])
        expect(page.locator("summary").first).to_contain_text(f"#{last}")
    expect(page.locator("summary")).to_have_count(500)


def test_the_page_names_its_server(page, server):
    open_view(page, server, "streams")
    address = f"127.0.0.1:{server['port']}"
    expect(page.get_by_role("navigation")).to_contain_text(address)
    expect(page).to_have_title(f"{address} · Event Store")


def test_an_event_has_labels_and_links_only_to_its_neighbours(page, server):
    append(server, "people", NewEvent("Born"), NewEvent.json("Moved", {}, metadata={"by": "anna"}))
    open_view(page, server, "event?name=people&number=0")
    expect(page.locator(".steps a")).to_have_text(["later →"])
    page.get_by_role("link", name="later").click()
    expect(page.locator(".steps a")).to_have_text(["← earlier"])
    expect(page.locator("h3")).to_have_text(["Metadata", "Data"])


@pytest.mark.parametrize("width", [375, 1280])
def test_long_names_do_not_widen_the_page(page, server, width):
    name = "x" * 300
    append(server, name, NewEvent.json(name, {}, metadata={"$correlationId": "c-1"}))
    page.set_viewport_size({"width": width, "height": 720})
    for view in ("streams", "log", f"stream?name={name}", f"event?name={name}&number=0", "chart"):
        open_view(page, server, view)
        expect(page.locator("main .type").first).to_contain_text(name)
        assert page.evaluate("document.documentElement.scrollWidth") <= width, view


def test_a_search_that_begins_at_number_0_shows_its_event(page, server):
    def add_next(route):
        route.fulfill(json=route.fetch().json() | {"next": "0"})

    append(server, "people", NewEvent("Born"))
    page.route(re.compile(r"view/stream\?name=people$"), add_next)
    open_view(page, server, "stream?name=people")
    expect(page.locator("summary")).to_have_count(1)


# --- projections and metadata


def run(server, *arguments, stdin=""):
    """Run a command as admin."""
    url = f"eventstore://admin:changeit@127.0.0.1:{server['port']}?http_port={server['http_port']}"
    command = [sys.executable, "-m", "trio_extreme", *arguments, "--url", url]
    subprocess.run(command, input=stdin.encode(), capture_output=True, check=True)


def deploy(server, *names, query=COUNT):
    async def main():
        async with open_admin(f"eventstore://admin:changeit@127.0.0.1?http_port={server['http_port']}") as admin:
            for name in names:
                await admin.create_projection(name, query, watch=0)

    trio.run(main)


def fail(server, error="no such price"):
    append(server, "orders", NewEvent.json("Placed", {"error": error}))


@contextmanager
def browsing(url, *options):
    """Run `trio-extreme browse`, and yield the address of its page."""
    with Subprocess("browse", url, *options) as command:
        yield re.search(r"http://\S+", command.wait_for("Ctrl-C"))[0]


@contextmanager
def running(**options):
    node = Server(users={"kate": User("secret")}, **options)
    try:
        yield node
    finally:
        node.stop()


def cells(page, name):
    return page.get_by_role("row").filter(has=page.get_by_role("cell", name=name, exact=True)).get_by_role("cell")


def test_a_fault_appears_on_the_first_screen_until_it_is_repaired(page, server):
    deploy(server, "count")
    append(server, "orders", PLACED())
    with page.expect_response(re.compile("view/faults")):
        page.goto(f"http://127.0.0.1:{server['http_port']}/")
    expect(page.get_by_role("link", name="orders")).to_be_visible()
    expect(page.locator("#faults")).to_be_empty()
    fail(server)
    expect(page.get_by_role("alert")).to_have_text("Faulted projection: count", timeout=10_000)
    expect(page.get_by_role("alert")).to_be_in_viewport()

    page.get_by_role("alert").get_by_role("link").click()
    expect(page.locator(".reason")).to_contain_text("no such price")
    expect(page.locator("dd")).to_contain_text(["Faulted", "1 event", "orders: 0"])
    expect(page.locator(".query pre")).to_have_text(COUNT)
    expect(page.locator(".state pre")).to_have_text('{ "n": 1 }')
    expect(page.get_by_text("its state may be old")).to_be_visible()

    run(server, "projection", "update", "count", "-", stdin=COUNT.replace("event.body.error)", "false)", 1))
    expect(page.locator(".state pre")).to_have_text('{ "n": 2 }')
    expect(page.locator("#faults")).to_be_empty(timeout=10_000)
    expect(page.locator(".reason")).to_have_count(0)
    expect(page.get_by_text("its state may be old")).to_have_count(0)


def test_projections_are_listed_with_status_lag_and_reason(page, server):
    deploy(server, "a", "b", "c", "d", "e", "stopped")
    run(server, "projection", "disable", "stopped")
    run(server, "projection", "disable", "$streams")
    append(server, "orders", PLACED(), PLACED())
    fail(server)
    open_view(page, server, "streams")
    expect(page.get_by_role("alert")).to_have_text("Faulted projections: a, b, c and 2 more", timeout=10_000)
    page.get_by_role("link", name="2 more").click()
    expect(cells(page, "a")).to_have_text(["a", re.compile("Faulted.*no such price", re.DOTALL), "1 event"])
    expect(cells(page, "stopped")).to_have_text(["stopped", "Stopped", "3 events"])
    expect(cells(page, "$by_category")).to_have_text(["$by_category", "Running", "none"])
    expect(cells(page, "$streams").last).to_have_text(re.compile(r"^[\d.]+ (bytes|kB) of the log$"))
    page.get_by_role("link", name="$streams").click()
    expect(page.locator(".query")).to_contain_text("built into the server")


def test_the_state_of_a_partition_is_shown_and_stays_selected(page, server):
    deploy(server, "count", query=COUNT.replace("fromStream('orders')", "fromCategory('order').foreachStream()"))
    append(server, "order-1", PLACED(), PLACED())
    open_view(page, server, "projection?name=count")
    expect(page.locator(".state")).to_contain_text("If the query has partitions")
    page.get_by_label("partition").fill("order-1")
    page.keyboard.press("Enter")
    expect(page.locator(".state pre")).to_have_text('{ "n": 2 }')
    page.locator(".state pre").select_text()
    for _ in range(2):
        page.wait_for_event("requestfinished", lambda request: "view/state" in request.url)
    assert json.loads(page.evaluate("getSelection().toString()")) == {"n": 2}


def test_a_query_that_does_not_compile_is_shown_without_a_state(page, server):
    with pytest.raises(subprocess.CalledProcessError):
        run(server, "projection", "create", "broken", "-", stdin="fromStream(")
    open_view(page, server, "projection?name=broken")
    expect(page.locator(".reason")).to_contain_text("SyntaxError")
    expect(page.locator(".query pre")).to_have_text("fromStream(")
    expect(page.locator(".state")).to_contain_text("The state cannot be shown")
    expect(page.get_by_role("status")).to_be_empty()


@pytest.mark.parametrize("version", ["3.9.4", "26.1"])
def test_a_stream_leads_to_its_limits_and_rights(page, version):
    metadata = StreamMetadata(
        max_count=1000, max_age=timedelta(days=7), acl=Acl(read=("kate", "staff"), delete=()), custom={"id": 2**63 - 1}
    )
    with running(version=version) as node:
        node.call(lambda conn: conn.set_metadata("people", metadata))
        node.call(lambda conn: store_default_acl(conn, DefaultAcl(user_streams=Acl(write="web"))))
        over_grpc = f"esdb://admin:changeit@127.0.0.1:{node.http_port}?tls=false"
        with browsing(node.admin_url if node.port else over_grpc) as address:
            page.goto(f"{address}#/stream?name=people")
            page.get_by_role("link", name="Metadata and rights").click()
            expect(page.locator("dd")).to_have_text(["1,000", "7 days"])
            expect(cells(page, "Read")).to_have_text(["Read", "kate staff", "this stream"])
            expect(cells(page, "Write")).to_have_text(["Write", "web", "the default rights"])
            expect(cells(page, "Delete")).to_have_text(["Delete", "$admins", "this stream"])
            expect(cells(page, "Read metadata")).to_have_text(["Read metadata", "$all (everybody)", "the server"])
            expect(page.locator("pre")).to_contain_text('"id": 9223372036854775807')

            page.get_by_role("link", name="All events").click()
            page.get_by_role("link", name="Metadata and rights").click()
            expect(cells(page, "Read")).to_have_text(["Read", "$admins", "the server"])
            page.get_by_role("link", name="Projections").click()
            expect(page.locator("main")).to_contain_text("This server runs no projections.")
            expect(page.locator("#faults")).to_be_empty()


def test_invalid_metadata_and_a_soft_delete_are_pointed_out(page, server):
    append(server, "$$people", NewEvent.json("$metadata", {"$maxCount": "ten"}))
    open_view(page, server, "stream?name=$$people")
    page.get_by_role("link", name="Metadata and rights").click()
    expect(page.locator("em")).to_contain_text("This metadata is invalid ($maxCount must be an integer")
    expect(page.locator("pre")).to_contain_text('"ten"')
    append(server, "$$people", NewEvent.json("$metadata", {"$tb": 2**63 - 1}))
    expect(page.locator("em")).to_have_text("This stream is soft-deleted.")


def test_a_user_is_told_what_cannot_be_shown(page):
    with running(version="5.0.11", projections=True) as node:
        node.call(lambda conn: conn.set_metadata("secret", StreamMetadata(acl=Acl(read_metadata="staff"))))
        node.append("people", NewEvent("Born"))
        with browsing(f"{node.url}?http_port={node.http_port}") as address:
            page.goto(f"{address}#/stream?name=people")
            expect(page.locator("summary")).to_have_count(1)
            expect(page.locator("#faults")).to_contain_text("cannot tell whether a projection is faulted")
            expect(page.get_by_role("status")).to_be_empty()
            page.get_by_role("link", name="See why").click()
            expect(page.locator("main")).to_contain_text("anonymous users may not do this")

            page.goto(f"{address}#/metadata?name=people")
            expect(cells(page, "Read")).to_have_text(["Read", "unknown", "the default rights"])
            expect(page.locator("main")).to_contain_text("You may not read the default rights")
            page.goto(f"{address}#/metadata?name=secret")
            expect(page.locator("main")).to_contain_text(re.compile("The metadata cannot be shown: .*'secret'"))


def test_events_are_shown_without_a_web_interface(page):
    with running(http_port=None) as node, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        node.append("people", NewEvent("Born"))
        with browsing(f"eventstore://admin:changeit@{node.address}?http_port={port}") as address:
            page.goto(address)
            expect(page.locator("#faults")).to_contain_text("cannot tell")
            expect(page.get_by_role("link", name="people")).to_be_visible()
            expect(page.get_by_role("status")).to_be_empty()
            page.get_by_role("link", name="Projections").click()
            expect(page.locator("main")).to_contain_text(re.compile(f"Projections cannot be shown: .*{port}"))


@pytest.mark.parametrize("width", [375, 1280])
@pytest.mark.parametrize("text", [MARKUP, "x" * 300], ids=["markup", "long"])
def test_texts_in_projections_and_metadata_stay_text_within_the_page(page, server, text, width):
    deploy(server, text, query=COUNT.replace("n: 0", f"n: 0, text: '{text}'"))
    append(server, "orders", PLACED())
    fail(server, text)
    append(server, f"$${text}", NewEvent.json("$metadata", {"$acl": {"$r": text}, text: text}))
    page.set_viewport_size({"width": width, "height": 720})
    places = {
        "projections": ["#faults a", "td a", "td .reason"],
        f"projection?name={text}": ["h1", "pre.reason", ".query pre", ".state pre"],
        f"metadata?name={text}": ["h1", "td code", "pre"],
    }
    for view, selectors in places.items():
        open_view(page, server, view)
        for selector in selectors:
            expect(page.locator(selector).first).to_contain_text(text, timeout=10_000)
        assert page.locator("img").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth") <= width, view


@pytest.mark.parametrize("width", [700, 1280])
def test_long_names_leave_room_for_the_numbers_of_a_group(page, server, width):
    async def create():
        async with open_connection(f"eventstore://admin:changeit@127.0.0.1:{server['port']}") as conn:
            await conn.create_persistent("s" * 200, "g" * 200, PersistentSettings(start_from=0))

    append(server, "s" * 200, *(PLACED() for _ in range(1000)))
    trio.run(create)
    page.set_viewport_size({"width": width, "height": 800})
    open_view(page, server, "groups")
    expect(page.get_by_role("cell", name="≤ 1,000")).to_be_in_viewport(ratio=1)
    expect(page.get_by_role("columnheader", name="Consumers")).to_be_in_viewport(ratio=1)


# --- lists that leave something out


def test_a_list_of_too_many_groups_says_so(page, server):
    async def create(numbers):
        async with open_connection(f"eventstore://admin:changeit@127.0.0.1:{server['port']}") as conn:
            for number in numbers:
                await conn.create_persistent("people", f"group-{number}")

    trio.run(create, range(1))
    open_view(page, server, "groups")
    expect(page.locator("tbody tr")).to_have_count(1)
    expect(page.get_by_text("group list")).to_be_hidden()
    trio.run(create, range(1, 250))
    expect(page.get_by_text("200 of 250 groups")).to_be_in_viewport(timeout=30_000)
    expect(page.locator("tbody tr")).to_have_count(200)


@pytest.mark.parametrize("count", [3, 600])
def test_a_list_of_too_many_correlated_events_says_so(page, server, count):
    append(server, "order-1", *(PLACED(metadata={"$correlationId": "c-1"}) for _ in range(count)))
    open_view(page, server, "event?name=order-1&number=0")
    expect(page.locator(".causes li").first).to_be_visible()
    expect(page.locator("progress")).to_have_count(0, timeout=30_000)
    is_complete = page.locator(".causes li").count() == count
    assert (is_complete, page.get_by_text("may be missing").is_visible()) == (count == 3, count == 600)


def test_a_failed_search_for_correlated_events_says_so(page, server):
    append(server, "order-1", PLACED(metadata={"$correlationId": "c-1"}))
    page.route("**/view/stream?*", lambda route: route.abort())
    open_view(page, server, "event?name=order-1&number=0")
    expect(page.get_by_text("The search has failed")).to_be_visible()


def test_a_list_says_that_binary_data_and_metadata_are_cut(page, server):
    append(server, "files", NewEvent("Saved", b"\xff" * 70_000, b"a" * 70_000))
    open_view(page, server, "stream?name=files")
    page.locator("summary time").click()
    expect(page.get_by_text("the beginning of 70,000 bytes")).to_be_visible()
    expect(page.get_by_text("the beginning of the metadata")).to_be_visible()


# --- listeners


@pytest.mark.parametrize("width", [375, 1280])
def test_listeners_link_to_their_failing_events(page, tmp_path, width):
    def fail(event, db):
        raise KeyError("card 4111")

    path = tmp_path / "shop.db"
    page.set_viewport_size({"width": width, "height": 720})
    with running() as node, blocking.open_connection(node.admin_url) as conn:
        conn.append(MARKUP, NewEvent("Returned"))
        policies = {"balances": DeadLetter(), "rentals": Retry(10_000, max_backoff=1)}
        store = SqliteCheckpoints(path)
        made = [
            blocking.Listener(conn, MARKUP, fail, checkpoints=store, name=n, on_error=p) for n, p in policies.items()
        ]
        path.touch()
        with browsing(node.admin_url, "--sqlite", str(path)) as address:
            page.goto(f"{address}#/listeners")
            expect(page.locator("main")).to_contain_text("Listeners cannot be shown")
            with blocking.run_listeners(*made):
                expect(cells(page, "rentals")).to_contain_text(
                    ["catching up, stalled", f"{MARKUP} #0", "KeyError"], timeout=20_000
                )
                expect(cells(page, "balances")).to_contain_text(["live", "KeyError", "1", f"{MARKUP} #0", "KeyError"])
                page.screenshot(path=tmp_path / "listeners.png")
                assert page.evaluate("document.documentElement.scrollWidth") <= width
                assert page.locator("img").count() == 0
            expect(cells(page, "balances").nth(1)).to_have_text("unknown", timeout=10_000)
            page.get_by_role("link", name=f"{MARKUP} #0").click()
            expect(page.locator("h1")).to_have_text("Returned")


@pytest.mark.parametrize("width", [1280, 375])
def test_a_failing_version_is_shown_beside_a_healthy_mailer(page, dsn, tmp_path, request, width):
    page.set_viewport_size({"width": width, "height": 720})
    with running() as node, blocking.open_connection(node.admin_url) as conn:
        shop = Shop(conn, dsn)
        shop.order()
        shop.build(number="20270101_0800")
        catch_up(shop.listener(shop.store_in(MARKUP)))
        request.addfinalizer(lambda: shop.query(f'DROP SCHEMA "{MARKUP}" CASCADE'))
        mailer = shop.listener(shop.store_in("public"), name="mailer")
        reports = shop.listener(shop.store(number="20270104_0930"), fail_to_add, on_error=DeadLetter())
        others = f"Not shown: the listeners in {MARKUP}, reports_v20270101_0800."
        with browsing(node.admin_url, "--postgres", dsn) as address:
            page.goto(f"{address}#/listeners")
            expect(page.locator("main")).to_contain_text(others, timeout=20_000)
            with blocking.run_listeners(mailer, reports):
                expect(cells(page, "reports in reports_v20270104_0930")).to_contain_text(
                    ["live", "KeyError", "1", "orders-0 #0", "KeyError"], timeout=30_000
                )
                expect(cells(page, "mailer")).to_contain_text(["live"], timeout=30_000)
                expect(page.locator("main")).to_contain_text(others)
                page.screenshot(path=tmp_path / "versions.png")
                assert page.evaluate("document.documentElement.scrollWidth") <= width
                assert page.locator("img").count() == 0
                page.get_by_role("link", name="orders-0 #0").click()
                expect(page.locator("h1")).to_have_text("OrderPlaced")


def test_dead_letters_without_a_grant_are_shown_as_unknown(page, server):
    unknown = PartitionView("balances", None, "live", dead_letters=None)._asdict()
    page.route(
        "**/view/listeners*", lambda route: route.fulfill(json={"partitions": [unknown], "failed": [], "more": 0})
    )
    open_view(page, server, "listeners")
    expect(cells(page, "balances").last).to_have_text("unknown")
    expect(page.locator("main")).to_contain_text("lacks the SELECT grant")


def test_an_outbox_links_to_the_event_on_which_it_is_stuck(page, server):
    stuck = PartitionView("email", None, "busy", is_stalled=True, stuck_on={"stream": "order-7", "number": "0"})
    page.route("**/view/outboxes*", lambda route: route.fulfill(json={"outboxes": [stuck._asdict()]}))
    open_view(page, server, "listeners")
    expect(page.locator("main")).to_contain_text("busy, stalled")
    expect(page.get_by_role("link", name="order-7 #0")).to_be_visible()


def test_without_a_database_the_page_says_how_to_see_listeners(page, server):
    open_view(page, server, "listeners")
    expect(page.locator("main")).to_contain_text("--postgres or --sqlite")


def test_a_stream_of_parked_events_is_listed_with_the_class_of_each_error(page, server):
    append(server, "wallet", NewEvent("Deposited"))
    append(server, "parked-balances", NewEvent("$>", b"0@wallet", b'{"error": "KeyError", "reason": "zone"}'))
    open_view(page, server, "streams")
    page.get_by_role("link", name="parked-balances", exact=True).click()
    expect(page.locator("summary em")).to_have_text("KeyError: zone")


@pytest.mark.parametrize("projections", [False, True])
def test_each_event_of_a_chain_of_causes_shows_the_whole_chain(page, projections):
    chain = [NewEvent.json("Reserved", {})]
    for kind in "Charged", "Confirmed":
        chain.append(NewEvent.json(kind, {}, {"$correlationId": str(chain[0].id), "$causationId": str(chain[-1].id)}))
    with running(version="5.0.11", projections=projections) as node, browsing(node.admin_url) as address:
        for number, event in enumerate([*chain, NewEvent("Unrelated")]):
            node.append(f"step-{number}", event)
        for number in range(3):
            page.goto(f"{address}#/event?name=step-{number}&number=0")
            expect(page.locator(".causes [aria-current]")).to_contain_text(f"step-{number} #0")
            expect(page.locator(".causes li")).to_contain_text(["step-0 #0", "step-1 #0", "step-2 #0"])
            expect(page.locator(".causes path")).to_have_count(2)
        page.goto(f"{address}#/event?name=step-3&number=0")
        expect(page.locator("h1")).to_have_text("Unrelated")
        expect(page.get_by_text("Correlated events")).to_be_hidden()


# --- lists that stay open


@pytest.fixture
def shown():
    """Yield a node, and the address at which `browse` shows it to an admin."""
    with running() as node, browsing(node.admin_url) as address:
        yield node, address


def born(count):
    return [NewEvent("Born") for _ in range(count)]


def wait_for_polls(page, count=2):
    for _ in range(count):
        page.wait_for_event("requestfinished", lambda request: "until=" in request.url)


def listed_numbers(page):
    return [int(text[1:]) for text in page.locator("summary .number").all_text_contents()]


def enter(page, label, text):
    page.get_by_label(label).fill(text)
    page.keyboard.press("Enter")


@pytest.mark.parametrize("view", ["stream?name=people", "log"])
def test_older_events_stay_while_the_stream_is_written(page, shown, view):
    node, address = shown
    node.append("people", *born(5000))
    page.goto(f"{address}#/{view}")
    for clicks in range(1, 12):
        page.get_by_role("button", name="Older").click()
        expect(page.locator("summary")).to_have_count(50 + 50 * clicks)
    wait_for_polls(page)
    assert listed_numbers(page) == list(range(4999, 4399, -1))
    reading = page.get_by_role("link", name="#4420", exact=True)
    reading.scroll_into_view_if_needed()
    # The second append has more events than one answer.
    for count, last in (1, 5000), (120, 5120):
        node.append("people", *born(count))
        expect(page.locator("summary").first).to_contain_text(f"#{last}")
        assert listed_numbers(page) == list(range(last, 4399, -1))
    expect(reading).to_be_in_viewport()


def test_older_events_stay_if_they_overtake_a_request_for_new_ones(page, shown):
    node, address = shown
    node.append("people", *born(200))
    held = []
    page.route(re.compile("until="), lambda route: held.append(route), times=1)  # noqa: PLW0108 - Playwright rejects built-in methods
    with page.expect_request(re.compile("until=")):
        page.goto(f"{address}#/stream?name=people")
    page.get_by_role("button", name="Older").click()
    expect(page.locator("summary")).to_have_count(100)
    held[0].continue_()
    wait_for_polls(page)
    assert listed_numbers(page) == list(range(199, 99, -1))


def test_older_streams_stay_while_others_are_written(page, shown):
    async def write(conn):
        for number in range(620):
            await conn.append(f"s-{number}", born(1))

    node, address = shown
    node.call(write)
    page.goto(address)
    for count in (400, 600):
        page.get_by_role("button", name="Older").click()
        expect(page.locator(".streams li")).to_have_count(count)
    node.append("s-300", *born(1))
    expect(page.locator(".name").first).to_have_text("s-300")
    expect(page.locator(".streams li")).to_have_count(600)


def test_a_flood_of_events_does_not_replace_older_ones(page, shown):
    node, address = shown
    node.append("people", *born(200))
    page.goto(f"{address}#/stream?name=people")
    page.get_by_role("button", name="Older").click()
    expect(page.locator("summary")).to_have_count(100)
    node.append("people", *born(2100))
    expect(page.get_by_text("New events are not shown")).to_be_in_viewport(timeout=30_000)
    assert listed_numbers(page) == list(range(199, 99, -1))
    page.get_by_role("button", name="Show the newest").click()
    expect(page.locator("summary").first).to_contain_text("#2299")
    expect(page.get_by_text("New events are not shown")).to_be_hidden()
    node.append("people", *born(600))
    expect(page.locator("summary").first).to_contain_text("#2899", timeout=30_000)
    assert listed_numbers(page) == list(range(2899, 2849, -1))


def test_an_open_stream_loses_the_events_that_are_removed(page, shown):
    node, address = shown
    node.append("people", *born(60))
    page.goto(f"{address}#/stream?name=people")
    expect(page.locator("summary")).to_have_count(50)
    node.call(lambda conn: conn.update_metadata("people", truncate_before=58))
    expect(page.locator("summary .number")).to_have_text(["#59", "#58"])
    expect(page.get_by_role("button", name="Older")).to_be_hidden()
    node.delete("people", hard=False)
    expect(page.locator("main")).to_contain_text("soft-deleted")
    expect(page.locator("summary")).to_have_count(0)
    node.append("people", *born(1))
    expect(page.locator("summary .number")).to_have_text(["#60"])
    expect(page.locator("main")).not_to_contain_text("soft-deleted")


@pytest.mark.parametrize("count", [1, 5])
def test_a_restart_without_a_file_replaces_what_each_view_shows(browser, count):
    views = {"stream?name=people": "summary .type", "log": "summary .type", "streams": ".type", "chart": ".legend a"}
    with browser.new_context() as context:
        pages = {view: context.new_page() for view in views}
        with serving(None) as server:
            append(server, "people", *born(3))
            for view, page in pages.items():
                open_view(page, server, view)
                expect(page.locator(views[view]).first).to_have_text("Born")
        # The pages must not see the new log while it is empty, which is the easy case.
        context.set_offline(True)
        with serving(None, 0, server["http_port"]) as server:
            append(server, "people", *[NewEvent("Moved") for _ in range(count)])
            context.set_offline(False)
            for view, page in pages.items():
                rows = count if "summary" in views[view] else 1
                expect(page.locator(views[view])).to_have_text(["Moved"] * rows, timeout=10_000)
                expect(page.get_by_role("status")).to_be_empty()
            expect(pages["chart"].locator(".legend li")).to_have_text(f"Moved {count}")
            expect(pages["log"].locator("#server")).to_have_text(f"127.0.0.1:{server['port']}", timeout=10_000)


# --- what is not there


def test_a_missing_stream_or_event_is_explained(page, shown):
    node, address = shown
    for stream in ("soft", "hard", "cut", "emptied"):
        node.append(stream, *born(3))
    node.append("links", NewEvent("$>", b"0@soft"))
    node.delete("soft", hard=False)
    node.delete("hard", hard=True)
    node.call(lambda conn: conn.update_metadata("cut", truncate_before=2))
    node.call(lambda conn: conn.update_metadata("emptied", truncate_before=3))
    reasons = {
        f"stream?name={MARKUP}": f"The stream '{MARKUP}' does not exist.",
        "stream?name=soft": "'soft' was soft-deleted",
        "stream?name=hard": "'hard' was hard-deleted",
        "stream?name=emptied": "has no events left",
        "stream?name=cut&type=other": "No event matches.",
        "stream": "lacks the value 'name'",
        "streams?name=other": "No stream has such a name.",
        "event?name=links&number=0": "'soft' was soft-deleted",
        "event?name=cut&number=0": "Event #0 of the stream 'cut' was truncated",
        f"event?name={MARKUP}&number=0": f"The stream '{MARKUP}' does not exist.",
        "event?name=cut&number=x": "number must be a whole number",
        "event?name=cut&number=3": "has no event #3 yet",
    }
    for view, reason in reasons.items():
        page.goto(f"{address}#/{view}")
        expect(page.locator("main").get_by_text(reason)).to_be_visible()
        expect(page.get_by_role("status")).to_be_empty()
        assert page.locator("img").count() == 0
    node.append("cut", NewEvent("Moved"))
    expect(page.locator("h1")).to_have_text("Moved")


def test_streams_are_listed_with_what_they_have(page, shown):
    node, address = shown
    for stream in ("whole", "capped", "cut", "hard", "soft"):
        node.append(stream, *born(10))
    node.delete("soft", hard=False)
    node.call(lambda conn: conn.update_metadata("cut", truncate_before=9))
    page.goto(address)
    sizes = page.locator(".streams .number")
    expect(sizes).to_have_text(["soft-deleted", "10 events", "1 event", "10 events", "10 events"])
    node.delete("hard", hard=True)
    node.call(lambda conn: conn.update_metadata("capped", max_count=4))
    expect(sizes).to_have_text(["soft-deleted", "hard-deleted", "1 event", "4 events", "10 events"], timeout=10_000)
    expect(page.locator(".streams .type").locator("visible=true")).to_have_count(3)


# --- the header


def test_the_error_of_a_view_is_left_with_it(page, shown):
    node, address = shown
    node.append("hard", *born(1))
    node.delete("hard", hard=True)
    page.goto(f"{address}#/stream?name=hard")
    expect(page.locator("main")).to_contain_text("hard-deleted")
    page.get_by_role("link", name="Projections").click()
    expect(page.locator("main")).to_contain_text("runs no projections")
    expect(page.locator("body")).not_to_contain_text("deleted")

    page.route("**/view/log?*", lambda route: route.fulfill(status=503, json={"error": "The server does not answer."}))
    page.get_by_role("link", name="All events").click()
    expect(page.get_by_role("status")).to_have_text("The server does not answer.")
    page.get_by_role("link", name="Projections").click()
    expect(page.get_by_role("status")).to_be_empty()


def test_a_restart_of_browse_asks_for_the_new_address(page):
    with running() as node:
        with browsing(node.admin_url) as address:
            page.goto(f"{address}#/projections")
            expect(page.locator("main")).to_contain_text("runs no projections")
        expect(page.get_by_role("status")).to_contain_text("open the one that it prints")
        with browsing(node.admin_url, "--port", re.search(r":(\d+)/", address)[1]) as address:
            page.wait_for_event("response", lambda response: response.status == 403)
            expect(page.get_by_role("status")).to_contain_text("open the one that it prints")
            expect(page.locator("body")).not_to_contain_text("continues")
            page.goto(f"{address}#/projections")
            expect(page.locator("main")).to_contain_text("runs no projections")
            expect(page.get_by_role("status")).to_be_empty()


# --- slow links, plain users, and what people type


@pytest.mark.parametrize("grpc", [False, True])
def test_a_hundred_groups_are_shown_over_a_slow_link(page, grpc):
    async def create(conn):
        await conn.append("people", born(3))
        for number in range(102):
            await conn.create_persistent("people", f"group-{number}", PersistentSettings(start_from=0))

    with (
        running(version="23.10") as node,
        relaying(node.port, round_trip=0.05) as port,
        relaying(node.http_port, round_trip=0.05) as http_port,
    ):
        node.call(create)
        over_tcp = f"eventstore://admin:changeit@127.0.0.1:{port}?http_port={http_port}"
        with browsing(f"esdb://admin:changeit@127.0.0.1:{http_port}?tls=false" if grpc else over_tcp) as address:
            page.goto(f"{address}#/groups")
            expect(page.locator("tbody tr")).to_have_count(102)
            behind = page.locator("tbody td:nth-child(4)")
            expect(behind).to_have_text([re.compile(r"^(≤ )?3$")] * 102, timeout=60_000)
            expect(page.get_by_role("status")).to_be_empty()
            node.append("people", *born(1))
            expect(behind.first).to_have_text(re.compile(r"^(≤ )?4$"), timeout=10_000)


@pytest.mark.parametrize("projections", [False, True])
def test_causes_are_found_whatever_the_correlation_id_contains(page, projections):
    with running(version="5.0.11", projections=projections) as node, browsing(node.admin_url) as address:
        for number, correlation in enumerate(["Zürich-1", 'say "hi"', "a\\b&c+d", MARKUP, 2**63 - 1]):
            cause = NewEvent("Placed", b"{}", json.dumps({"$correlationId": correlation}).encode(), is_json=True)
            node.append(f"order-{number}", cause)
            metadata = {"$correlationId": correlation, "$causationId": str(cause.id).upper()}
            node.append(f"payment-{number}", NewEvent.json("Paid", {}, metadata))
            page.goto(f"{address}#/event?name=payment-{number}&number=0")
            expect(page.locator(".causes li")).to_contain_text([f"order-{number} #0", f"payment-{number} #0"])
            expect(page.locator(".causes path")).to_have_count(1)


def test_a_user_who_may_not_read_all_opens_streams_by_name(page):
    with running() as node, browsing(f"eventstore://kate:secret@{node.address}?http_port={node.http_port}") as address:
        node.append("order-1", PLACED(metadata={"$correlationId": "c-1"}))
        node.call(lambda conn: conn.set_metadata("secret", StreamMetadata(acl=Acl(read="staff"))))
        for view, label in ("streams", "part of a name"), ("log", "part of a stream's name"):
            page.goto(f"{address}#/{view}")
            expect(page.locator("main")).to_contain_text("To open a stream, enter its exact name.")
            expect(page.get_by_role("status")).to_be_empty()
            enter(page, label, "order-1")
            expect(page.locator("summary")).to_contain_text("Placed")
            page.go_back()
            expect(page.get_by_label(label)).to_be_empty()
        texts = {
            "event?name=order-1&number=0": "You may not read $all, so events may be missing.",
            "stream?name=secret": "access denied",
            "chart": "The chart cannot be shown: access denied",
        }
        for view, text in texts.items():
            page.goto(f"{address}#/{view}")
            expect(page.locator("main")).to_contain_text(text)
            expect(page.get_by_role("status")).to_be_empty()


def test_a_jump_leads_to_the_event_with_that_number(page, shown):
    node, address = shown
    node.append("people", *born(3000))
    page.goto(f"{address}#/stream?name=people")
    for typed, number in ("2500", 2500), ("0", 0), ("2,500", 2500), ("#17", 17), ("9000", 2999):
        enter(page, "jump to number", typed)
        expect(page.locator("summary .number").first).to_have_text(f"#{number}")
    wait_for_polls(page)
    expect(page.get_by_text("has no event #9000 yet")).to_be_visible()
    enter(page, "jump to number", "soon")
    expect(page.locator("main")).to_contain_text("number must be a whole number from 0, such as 2500, not 'soon'")


def test_searches_ignore_case(page, shown):
    node, address = shown
    node.append("Invoice-2", NewEvent("Überwiesen"))
    node.append("order-1", PLACED())
    page.goto(address)
    enter(page, "part of a name", "invoice")
    expect(page.locator(".name")).to_have_text(["Invoice-2"])
    for view in ("log?name=INVOICE", f"log?type={quote('über')}", f"stream?name=Invoice-2&type={quote('über')}"):
        page.goto("about:blank")
        page.goto(f"{address}#/{view}")
        expect(page.locator("summary .type")).to_have_text(["Überwiesen"])


def test_protobuf_is_shown_as_labelled_hexadecimal(page, shown):
    node, address = shown
    node.append("people", NewEvent("Born", b"\x08\x01\x12\x04Pera", b"\x08\x02"))
    node.append("$$people", NewEvent("$metadata", b"\x08\x03"))
    for view in ("event?name=people&number=0", "stream?name=people"):
        page.goto(f"{address}#/{view}")
        expect(page.locator("h3")).to_have_text(["Metadata (hexadecimal)", "Data (hexadecimal)"])
        expect(page.locator("pre")).to_have_text(["0802", "08011204 50657261"])
    page.get_by_role("link", name="Metadata and rights").click()
    expect(page.locator("h2").last).to_have_text("As stored (hexadecimal)")
    expect(page.locator("pre")).to_have_text("0803")


def test_a_search_lists_the_stream_with_that_name_first(page):
    async def write(conn):
        for number in (1, 4, 11, *range(1000, 1250)):
            await conn.append(f"order-{number}", PLACED())
        await conn.append("order-11", PLACED())
        await conn.append("order-1000", PLACED())

    with running(version="5.0.11", projections=True) as node, browsing(node.admin_url) as address:
        node.append("order-10", PLACED())
        node.delete("order-10", hard=True)
        node.call(write)
        page.goto(address)
        for typed in ("order-4 ", "$ce-order", "order-10", "order-1"):
            enter(page, "part of a name", typed)
            expect(page.locator(".name").first).to_have_text(typed.strip())
        node.append("order-12", PLACED())
        expect(page.locator(".name").nth(1)).to_have_text("order-12")
        page.get_by_role("button", name="Older").click()
        expect(page.locator(".name")).to_have_count(254)
        expect(page.locator(".streams li").first).to_contain_text(re.compile("order-1order-.1 eventPlaced"))


def test_text_in_a_filter_counts_after_tab_and_loses_no_click(page, shown):
    node, address = shown
    node.append("people", NewEvent("Born"), NewEvent.json("Moved", {"to": "Novi Sad"}))
    node.append("pets", NewEvent("Born"))
    page.goto(f"{address}#/log")
    page.get_by_label("part of a type").fill("born")
    page.keyboard.press("Tab")
    expect(page.locator("summary .type")).to_have_text(["Born", "Born"])
    page.keyboard.type("people")
    page.get_by_role("button", name="Unfold all").click()
    expect(page).to_have_url(re.compile("type=born&name=people$"))
    expect(page.locator("details[open] .type")).to_have_text(["Born"])
    page.get_by_role("button", name="Unfold all").click()

    page.goto(f"{address}#/stream?name=people")
    page.get_by_label("part of a type").fill("mov")
    # A person holds the button down for long enough that the page could be drawn again.
    page.get_by_text("Moved").click(delay=200)
    expect(page.get_by_text("Novi Sad")).to_be_visible()
    page.keyboard.press("Enter")
    expect(page.locator("summary .type")).to_have_text(["Moved"])
    page.get_by_role("link", name="Streams").click()
    page.get_by_label("part of a name").fill("pe")
    page.get_by_role("link", name="pets").click(delay=200)
    expect(page.locator("h1")).to_have_text("pets")
    expect(page).to_have_url(re.compile(r"stream\?name=pets$"))


# --- the reader's place


@pytest.mark.parametrize("view", ["stream?name=people", "log"])
def test_back_leads_to_the_same_rows(page, shown, view):
    node, address = shown
    node.append("people", *born(1000))
    page.goto(f"{address}#/{view}")
    enter(page, "part of a type", "born")
    for count in (100, 150):
        page.get_by_role("button", name="Older").click()
        expect(page.locator("summary")).to_have_count(count)
    opened = page.get_by_role("link", name="#880", exact=True)
    opened.click()
    expect(page.locator("h1")).to_be_in_viewport()
    expect(page.locator("h1")).to_have_text("Born")
    node.append("people", *born(1))
    page.go_back()
    expect(page.locator("summary")).to_have_count(151)
    expect(opened).to_be_in_viewport()
    page.get_by_role("button", name="Older").click()
    expect(page.locator("summary")).to_have_count(201)
    assert listed_numbers(page) == list(range(1000, 799, -1))
    page.get_by_role("link", name="All events").click()
    expect(page.locator("summary")).to_have_count(50)


@pytest.mark.parametrize(("max_count", "text"), [(None, "#717"), (60, "New events are not shown")])
def test_an_unfolded_row_stays_on_the_screen_while_the_stream_is_written(page, shown, max_count, text):
    node, address = shown
    node.call(lambda conn: conn.set_metadata("people", StreamMetadata(max_count=max_count)))
    node.append("people", *born(55), NewEvent.json("Moved", {"to": "Novi Sad"}), *born(4))
    page.goto(f"{address}#/stream?name=people")
    page.get_by_text("Moved").click()
    node.append("people", *born(58))
    expect(page.locator("summary").first).to_contain_text("#117")
    expect(page.get_by_text("Novi Sad")).to_be_in_viewport()
    node.append("people", *born(600))
    expect(page.get_by_text(text)).to_be_visible(timeout=30_000)
    expect(page.get_by_text("Novi Sad")).to_be_in_viewport()
    if max_count:
        page.get_by_role("button", name="Show the newest").click()
        expect(page.locator("summary").first).to_contain_text("#717")


# --- the page of an event


@pytest.mark.parametrize("projections", [False, True])
def test_an_event_links_to_its_cause_or_says_why_not(page, projections):
    cause = PLACED(metadata={"$correlationId": "c-1"})
    caused = {"$causationId": str(cause.id)}
    expected = [
        (caused | {"$correlationId": "c-1"}, "order-1 #0 (Placed)"),
        (caused | {"$correlationId": "c-2"}, "order-1 #0 (Placed)"),
        ({"$causationId": str(PLACED().id)}, "no event in the log has this id"),
        ({"$causationId": MARKUP}, f"{MARKUP} was not found: it is no event id"),
        ({"$causedBy": str(cause.id)}, "order-1 #0 (Placed)"),
        ({"$causationId": str(cause.id).upper()}, "order-1 #0 (Placed)"),
    ]
    with running(version="5.0.11", projections=projections) as node, browsing(node.admin_url) as address:
        node.append("order-1", cause)
        node.append("siblings", *(PLACED(metadata=expected[0][0]) for _ in range(700)))
        node.append("effects", *(PLACED(metadata=metadata) for metadata, _ in expected))
        for number, (_, text) in enumerate(expected):
            page.goto("about:blank")
            page.goto(f"{address}#/event?name=effects&number={number}")
            expect(page.locator(".cause")).to_contain_text(text, timeout=20_000)
        page.locator(".cause a").click()
        expect(page).to_have_url(re.compile("name=order-1&number=0"))


def test_a_user_who_may_not_read_all_finds_only_causes_with_the_same_correlation(page):
    cause = PLACED(metadata={"$correlationId": "c-1"})
    effects = [PLACED(metadata={"$correlationId": each, "$causationId": str(cause.id)}) for each in ("c-1", "c-2")]
    with (
        running(version="5.0.11", projections=True) as node,
        browsing(f"eventstore://kate:secret@{node.address}?http_port={node.http_port}") as address,
    ):
        node.call(lambda conn: conn.set_metadata("$bc-c-1", StreamMetadata(acl=Acl(read="kate"))))
        node.append("order-1", cause, *effects)
        for number, text in (2, "was not found: you may not read $all"), (1, "order-1 #0"):
            page.goto(f"{address}#/event?name=order-1&number={number}")
            expect(page.locator(".cause")).to_contain_text(text)


def test_a_group_on_4_1_1_leads_to_the_reasons_of_its_parked_events(page):
    async def park(conn):
        await conn.append("people", born(2))
        await conn.create_persistent("people", "mailers", PersistentSettings(start_from=0))
        async with conn.subscribe_persistent("people", "mailers") as events:
            for _ in range(2):
                await events.nak(await anext(events), action=NakAction.PARK, message=MARKUP)

    with running(version="4.1.1") as node, browsing(node.admin_url) as address:
        node.call(park)
        page.goto(f"{address}#/groups")
        page.get_by_role("link", name="2", exact=True).click()
        page.get_by_role("link", name="#1").click()
        expect(page.locator("dd em")).to_have_text(f"Client explicitly NAK'ed message. {MARKUP}")


def test_long_data_is_folded_below_the_metadata_and_unfolds_in_blocks(page, shown):
    node, address = shown
    data = {"lines": [{"n": number} for number in range(80_000)], "last": MARKUP}
    node.append("files", NewEvent.json("Saved", data, metadata={"by": "anna"}))
    page.goto(f"{address}#/event?name=files&number=0")
    expect(page.locator("pre")).to_have_text(['{ "by": "anna" }'])
    page.get_by_role("button", name=re.compile("Unfold [0-9,]+ characters")).click()
    assert page.locator("pre.data").text_content() == json.dumps(data, indent=2)
    assert not page.locator("pre.data span").last.evaluate(
        """(block) => block.appendChild(document.createElement("i")).checkVisibility({contentVisibilityAuto: true})"""
    )


def test_escaped_letters_are_shown_as_letters(page, shown):
    node, address = shown
    # Without their escapes, these would be invisible or would change the JSON.
    kept = r"\\u0416 \u0022 \u005c \u000a \u202e \u00a0 \ud83d \n"
    stored = rf'{{"\u0416": "\u0416 \uD83D\uDE00 \u003cb\u003e {kept}"'
    small, large = f"{stored}}}".encode(), f'{stored}, "rest": "{"a, " * 30_000}"}}'.encode()
    node.append("people", NewEvent("Born", small, small, is_json=True), NewEvent("Born", large, is_json=True))
    shown = f'{{ "Ж": "Ж 😀 <b> {kept}"'
    page.goto(f"{address}#/event?name=people&number=0")
    expect(page.locator("pre")).to_have_text([f"{shown} }}"] * 2)
    page.goto(f"{address}#/stream?name=people")
    page.locator("summary time").first.click()
    page.get_by_role("button", name="characters").click()
    expect(page.locator("pre").first).to_contain_text(f'{shown}, "rest": "a, a, a')
