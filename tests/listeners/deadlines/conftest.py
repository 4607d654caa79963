from tests.listeners.deadlines.loans import database, library  # noqa: F401 - fixtures
