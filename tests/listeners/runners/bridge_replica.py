"""A replica that runs through a face: `python -m tests.listeners.runners.bridge_replica URL ADDRESS_FILE DRIVER`."""

import os
import sys
import time
from pathlib import Path

from tests.support.drivers import DRIVERS, Own, Replica
from trio_extreme import Park, Settings


async def defer(db, sql):
    db.defer(sql)


def main(url, address_file, name):
    async def handle(event, db):
        # An added column outdates this statement once it is prepared.
        execute = defer if isinstance(driver, Own) and event.number % 5 else driver.execute
        await execute(db, "SELECT * FROM seen LIMIT 0")
        await execute(db, f"INSERT INTO seen VALUES ({event.number}, {os.getpid()})")  # noqa: S608 - numbers
        if event.type == "Bad":
            await execute(db, "SELECT 1 / 0")
        # So that faults often hit an open transaction, though not during a whole rebuild.
        if time.time() - event.created.timestamp() < 1:
            await driver.face.sleep(0.02)

    driver = DRIVERS[name]
    settings = Settings.from_url(url).replace(max_reconnect_delay=0.5, opening_timeout=600)
    store = driver.store(Path(address_file).read_text, timeout=2)
    replica = Replica(driver, settings, store, handle, standby=True, batch=100, on_error=Park("parked"))
    print("started", flush=True)
    while replica.until_failed() is None:
        pass
    raise replica.error


if __name__ == "__main__":
    main(*sys.argv[1:])
