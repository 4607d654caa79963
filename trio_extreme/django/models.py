"""The tables of `DjangoCheckpoints`, for Django's commands. The store itself uses SQL, and works without these models.

They are managed, because `flush` skips other models. `docs/reference/stored-formats.md` describes the columns.
"""

from django.db import models  # pyright: ignore[reportMissingImports]

from trio_extreme.checkpoints.sql.dead_letters import DEAD_LETTERS
from trio_extreme.checkpoints.sql.statements import TABLE_NAME


class Checkpoint(models.Model):  # type: ignore[misc]  # Django has no types
    """The checkpoint of a listener or a partition, or a further row of a listener."""

    name = models.CharField(max_length=255, primary_key=True)
    checkpoint = models.TextField()

    class Meta:  # noqa: D106 - Django's
        db_table = TABLE_NAME
        default_permissions = ()

    def __str__(self) -> str:
        return str(self.name)


class DeadLetter(models.Model):  # type: ignore[misc]  # as above
    """An event that a checkpoint has passed, and that is yet to be applied."""

    pk = models.CompositePrimaryKey("listener", "key_hash", "checkpoint", "prepare_position")
    listener = models.TextField()
    key_hash = models.TextField()
    checkpoint = models.BigIntegerField()
    prepare_position = models.BigIntegerField()
    key_version = models.TextField()
    stream = models.TextField()
    event_number = models.BigIntegerField()
    event_id = models.TextField()
    added = models.FloatField()
    error = models.TextField(null=True)  # noqa: DJ001 - the stored format
    is_gone = models.IntegerField()
    requests = models.IntegerField()

    class Meta:  # noqa: D106 - Django's
        db_table = DEAD_LETTERS
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.stream}/{self.event_number} for {self.listener}"
