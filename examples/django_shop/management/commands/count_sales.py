"""`python -m django count_sales` runs the listener. Several can run at once, and each order still counts once."""

import signal
import sys
from collections import Counter

from django.core.management.base import BaseCommand
from django.db.models import F

from examples.django_shop.events import conn
from examples.django_shop.models import Sales
from trio_extreme import DeadLetter, Event, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints


def count(events: list[Event], _db: object) -> None:
    """Add a batch of orders to the table."""
    for item, many in Counter(event.json()["item"] for event in events).items():
        Sales.objects.get_or_create(item=item)
        Sales.objects.filter(item=item).update(many=F("many") + many)


def make_listener(conn: blocking.Connection) -> blocking.Listener:
    """Return the listener that fills the table."""
    return blocking.Listener(
        conn,
        "orders",
        count,
        checkpoints=DjangoCheckpoints(),
        name="sales",
        standby=True,
        batch=500,
        on_error=DeadLetter(),
    )


class Command(BaseCommand):
    """Runs until SIGTERM. An error that ends the listener ends the command too."""

    help = "Keep the table of sales up to date."

    def handle(self, **_options: object) -> None:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        with blocking.run_listeners(make_listener(conn)) as running:
            running.wait()
