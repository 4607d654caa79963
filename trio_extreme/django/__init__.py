"""A Django app with models for the tables of `DjangoCheckpoints`. Add `"trio_extreme.django"` to `INSTALLED_APPS`.

`dumpdata`, `loaddata` and `flush` then keep the checkpoints and the dead letters together with the read models.
"""
