"""A listener of Extreme, moved over: `python examples/from_extreme.py`.

In Elixir it was

    defmodule MyApp.People do
      use Extreme.Listener

      def get_last_event(stream), do: MyApp.Repo.last_event(stream)
      def process_push(push, _stream) do
        handle(push.event.event_type, push.event.data)
        {:ok, MyApp.Repo.save_last_event(push.event.event_number)}
      end

      def caught_up, do: Logger.debug("up to date")
    end

started by `MyApp.People.start_link(MyApp.Conn, "people", read_per_page: 1000)`. Here `checkpoints` replaces
`get_last_event` and the code that saved it, `handlers` replaces `process_push`, and a nursery the supervisor.
"""

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from trio_extreme import FileCheckpoints, Handlers, Listener, NewEvent, open_connection
from trio_extreme.embedded import open_node

if TYPE_CHECKING:
    from trio_extreme import Connection, Event

handlers = Handlers()


@handlers.on("PersonCreated")
async def created(event: Event) -> None:
    """Handle one event type, as a function clause does in Elixir."""
    print(f"{event.number}: {event.json()['name']} is there")


@handlers.on("PersonMoved")
async def moved(event: Event) -> None:
    """If the event came through a link, `event` is the target, as `push.event` is."""
    print(f"{event.number}: {event.json()['name']} lives in {event.json()['town']}")


async def live(conn: Connection, places: Path) -> None:
    """Listen, pause, resume, and handle the old events again with another handler."""
    up_to_date = trio.Event()

    async def caught_up() -> None:
        print("up to date")
        up_to_date.set()

    people = Listener(
        conn,
        "people",
        handlers,
        checkpoints=FileCheckpoints(places),
        name="people",
        caught_up=caught_up,
        page_size=1000,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(people.run)
        await up_to_date.wait()
        await people.reached(await conn.append("people", NewEvent.json("PersonCreated", {"name": "Pera"})))
        print("paused at", await people.pause())
        written = await conn.append("people", NewEvent.json("PersonMoved", {"name": "Pera", "town": "Niš"}))
        people.resume()
        await people.reached(written)
        print("patched up to", await people.patch(created, first=0))
        nursery.cancel_scope.cancel()


async def main() -> None:
    """Run it with an embedded node."""
    with tempfile.TemporaryDirectory() as folder:
        async with open_node() as node, open_connection(node.settings) as conn:
            await live(conn, Path(folder) / "places.json")


if __name__ == "__main__":
    trio.run(main)
