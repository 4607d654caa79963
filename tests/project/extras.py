"""For each optional package, a statement that needs it."""

USES = {
    "click": "from trio_extreme.cli import main; main(['--version'])",
    "django": "from trio_extreme.checkpoints.django import DjangoCheckpoints; DjangoCheckpoints()",
    "hpack": "import trio_extreme.grpc.transport",
    "opentelemetry": "import trio_extreme.telemetry",
    "psycopg": "from trio_extreme import PostgresCheckpoints; PostgresCheckpoints('')",
    "pydantic": "import dataclasses, trio_extreme; trio_extreme.NewEvent.of(dataclasses.make_dataclass('Born', [])())",
    "rich": "from trio_extreme.cli import main; main([])",
    "sqlalchemy": "from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints; SqlAlchemyCheckpoints(None)",
}
