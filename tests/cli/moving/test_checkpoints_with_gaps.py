"""The commands that show or rewrite a checkpoint understand format 5, and a gap outlasts each of them."""

import json

import pytest

from tests.cli.shell import TIMEOUT, run
from tests.support.postgres import dsn, postgres
from tests.support.restored_shop import TRANSLATE, back_up, database, protocol, restore, shop
from trio_extreme import ALL, CheckpointError, Filter, NewEvent, blocking

__all__ = ["database", "dsn", "postgres", "protocol", "shop"]

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("protocol", ["grpc"])]

ORDERS = Filter.by_stream("order-")
BOTH = Filter.by_stream("order-", "gift-")


def deploy(shop, *types, names=("totals", "mailer"), filter=ORDERS):
    """Run listeners with a function for each type. In PostgreSQL, they have partitions and a key."""
    handlers = blocking.Handlers()
    handlers.on(*types)(lambda event, db: db.defer("INSERT INTO seen VALUES (1)"))
    options = {"partitions": 2, "key": lambda event: event.stream} if "--postgres" in shop.store_option else {}
    with blocking.fail_after(TIMEOUT), blocking.open_connection(shop.url) as conn:
        for name in names:
            store = shop.model.store()
            options |= {"name": name, "checkpoints": store, "adds_to": {name: ["seen"]}}
            listener = blocking.Listener(conn, ALL, handlers, filter=filter, **options)
            with blocking.run_listeners(listener):
                listener.catch_up()


@pytest.fixture
def late(shop):
    """A shop whose listeners have passed a payment without a function."""
    shop.server.append("order-1", NewEvent("Paid"))
    shop.order(1, 2)
    deploy(shop, "Placed")
    return shop


def assert_gap_is_kept(shop, name="totals"):
    with pytest.raises(CheckpointError, match="type: 'Paid'"):
        deploy(shop, "Placed", "Paid", names=[name])
    before = len(shop.model.rows())
    shop.order(3)
    deploy(shop, "Placed", names=[name])
    assert len(shop.model.rows()) == before + 1


@pytest.mark.parametrize("is_newer", [False, True], ids=["in the backup", "newer"])
def test_translate(late, is_newer):
    back_up(late)
    if is_newer:
        late.order(99)
        deploy(late, "Placed")
    restore(late)
    assert late.run(TRANSLATE, *["--partial"] * is_newer).code == 0
    assert_gap_is_kept(late)


def test_rewind(late):
    late.take_snapshot()
    late.order(98)
    deploy(late, "Placed", filter=BOTH)
    late.order(*range(90, 98))
    deploy(late, "Placed", filter=BOTH)
    late.order(99)
    deploy(late, "Placed")
    late.restore_snapshot()
    assert late.run("rewind mailer", "--yes").code == 0
    # This event is at a position that the wider filter had passed in the lost log.
    late.server.append("gift-1", NewEvent("Placed"))
    assert_gap_is_kept(late, "mailer")
    with pytest.raises(CheckpointError, match=r"such as.*gift-1"):
        deploy(late, "Placed", names=["mailer"], filter=BOTH)


def test_rename(late):
    assert run("listeners", *late.store_option, "rename", "totals", "sums", "--yes").code == 0
    assert_gap_is_kept(late, "sums")


def test_listeners_and_doctor(late):
    shown = run("listeners --json", *late.store_option)
    assert {json.loads(line)["listener"] for line in shown.out.splitlines()} == {"totals", "mailer"}
    examined = run("doctor --url", late.url, *late.store_option)
    assert "totals" in examined.out
    assert not [each for each in (shown, examined) if "format=5" in each.out + each.err or "damaged" in each.out]
