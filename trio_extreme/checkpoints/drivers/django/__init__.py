"""The database connections of `DjangoCheckpoints`. Start with `driver.py`."""
