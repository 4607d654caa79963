"""A checkpoint store in Django's default database. Copy it with the model `Checkpoint`."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import InterfaceError, OperationalError, connection, transaction

from trio_extreme import blocking
from trio_extreme.checkpoints import DatabaseUnavailable

from .models import Checkpoint


class DjangoCheckpoints(blocking.TransactionalCheckpoints[None]):
    """Runs the handler in `transaction.atomic()`. Its `db` is None, because models find the transaction themselves."""

    @contextmanager
    def begin(self, name: str) -> Iterator[None]:  # noqa: ARG002 - all names share the database
        try:
            with transaction.atomic():
                yield
        except (InterfaceError, OperationalError) as error:
            # Outside of requests, Django may keep a broken connection.
            connection.close()
            raise DatabaseUnavailable(f"the database is unavailable: {error}") from error

    def load(self, name: str) -> str | None:
        with self.begin(name):
            return Checkpoint.objects.filter(name=name).values_list("text", flat=True).first() or None

    def replace(self, _db: None, name: str, checkpoint: str) -> str | None:
        row, _ = Checkpoint.objects.select_for_update().get_or_create(name=name)
        Checkpoint.objects.filter(name=name).update(text=checkpoint)
        return row.text or None
