"""The read model."""

from django.db import models


class Sales(models.Model):
    """How often an item was ordered."""

    item = models.CharField(max_length=100, primary_key=True)
    many = models.IntegerField(default=0)

    def __str__(self) -> str:
        return f"{self.many} × {self.item}"
