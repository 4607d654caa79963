"""A Celery task. It uses the same connection as the views, and needs no hook for the fork of a worker."""

from celery import shared_task

from trio_extreme import NewEvent

from .events import conn


@shared_task
def ship(number: int) -> None:
    """Record that an order has left the house."""
    conn.append("shipments", NewEvent.json("OrderShipped", {"number": number}))
