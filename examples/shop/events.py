"""The events. A class's name is the stored event type, so never rename it."""

from dataclasses import dataclass

from trio_extreme import EventTypes, Filter


@dataclass
class OrderPlaced:
    """A customer has ordered one item."""

    item: str


types = EventTypes(OrderPlaced)
ORDERS = Filter.by_stream("orders-")
