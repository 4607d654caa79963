"""The database connections of `PostgresCheckpoints`. Start with `driver.py`."""
