"""The cost of a page of an export does not depend on the streams before it."""

from trio_extreme import NewEvent, open_connection
from trio_extreme.cli.moving.log_export import Visibility
from trio_extreme.embedded import open_node


async def test_a_page_does_not_touch_the_names_of_earlier_streams():
    touched = []

    class Name(str):
        __slots__ = ()

        def __hash__(self):
            touched.append(self)
            return super().__hash__()

    async with open_node() as node, open_connection(node.settings) as conn:
        await conn.append("orders", NewEvent("Placed"))
        page = [event async for event in conn.read_all()]
        visibility = Visibility(conn, await conn.head())
        visibility.first_visible.update({Name(number): 0 for number in range(100)})
        touched.clear()
        await visibility.look_up(page)
    assert visibility.shows(page[-1])
    assert touched == []
