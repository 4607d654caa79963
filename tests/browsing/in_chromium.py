"""The page in a real browser, beside `trio-extreme serve`: `nox -s browser`."""

import json
import re
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from functools import partial

import pytest
import trio
from playwright.sync_api import expect, sync_playwright

from trio_extreme import NewEvent, open_connection

MARKUP = "<img src=x onerror=alert(1)>"


@contextmanager
def serving(file, port=0, http_port=0):
    """Run `trio-extreme serve`, and yield its JSON line."""
    options = ["--port", str(port), "--http-port", str(http_port), "--persist", file, "--projections", "--json"]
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
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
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
    page.get_by_label("events before number").fill("100")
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
    expect(page.locator("h3")).to_have_text(["Data", "Metadata"])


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
    page.route(re.compile(r"view/stream\?name=people&before=$"), add_next)
    open_view(page, server, "stream?name=people")
    expect(page.locator("summary")).to_have_count(1)
