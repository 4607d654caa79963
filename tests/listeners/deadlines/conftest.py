from tests.support.loans import database, library  # noqa: F401 - fixtures
