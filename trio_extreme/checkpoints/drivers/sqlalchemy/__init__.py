"""The database connections of `SqlAlchemyCheckpoints`. Start with `driver.py`."""
