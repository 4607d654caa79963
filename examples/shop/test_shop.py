"""The tests of the routes, the read model and the side effects."""

import asyncio
from collections.abc import Callable, Iterator
from uuid import uuid4

import httpx
import pytest
from fastapi.testclient import TestClient

from trio_extreme import aio
from trio_extreme.testing.aio import check_listener

from . import partners, release, reports, web
from .events import OrderPlaced, types

EVENTS = [(f"orders-{n % 2}", types.encode(OrderPlaced(item))) for n, item in enumerate(["tea", "jam", "tea"])]


@pytest.fixture(autouse=True)
def sent(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The idempotency keys that the partners have received."""
    keys = set()

    def receive(request: httpx.Request) -> httpx.Response:
        keys.add(request.headers["Idempotency-Key"])
        return httpx.Response(204)

    fake = httpx.AsyncClient(base_url=partners.http.base_url, transport=httpx.MockTransport(receive))
    monkeypatch.setattr(partners, "http", fake)
    return keys


@pytest.fixture
def client() -> Iterator[TestClient]:
    with TestClient(web.app) as client:  # runs the lifespan, and raises the error of a failed listener
        yield client
        if error := web.listener.status.last_error:  # a dead letter stops no listener
            raise error


def test_a_repeated_order_is_counted_once(client: TestClient) -> None:
    url = f"/orders/{uuid4()}?id={uuid4()}&item=tea"
    assert [client.post(url).json(), client.post(url).json()] == [1, 1]
    assert client.get("/sales").json()["tea"] == 1


def test_the_version_is_current() -> None:
    release.check_version()


def test_the_read_model() -> None:
    asyncio.run(check_listener(reports.make_listener, EVENTS, read="SELECT * FROM sales", reset="DELETE FROM sales"))


@pytest.mark.parametrize("make", [partners.make_mailer, partners.make_warehouse])
def test_side_effects(make: Callable[[aio.Connection], aio.Outbox | aio.GroupListener], sent: set[str]) -> None:
    asyncio.run(check_listener(make, EVENTS, read=lambda *_: set(sent), reset=lambda *_: sent.clear()))
