"""A Django listener on mysqlclient, in a process of its own: the other tests put PyMySQL in that module's place.

The arguments are the port of MariaDB, the password and the CA's file. It handles one event for each line of its input.
"""

import sys

import django
from django.conf import settings

from trio_extreme import NewEvent, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.testing import serve_event_store


def main(port, password, authority):
    database = {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "shop", "PASSWORD": password}
    database |= {"HOST": "127.0.0.1", "PORT": port, "OPTIONS": {"ssl": {"ca": authority}}}
    settings.configure(DATABASES={"default": database})
    django.setup()
    with serve_event_store() as server, blocking.open_connection(server.settings) as conn:
        listener = blocking.Listener(conn, "orders", lambda event, db: None, checkpoints=DjangoCheckpoints())
        with blocking.run_listeners(listener):
            for _ in sys.stdin:
                listener.reached(conn.append("orders", NewEvent("Placed")))
                print("handled", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
