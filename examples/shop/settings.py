"""What all modules share. Both passwords are in files, so they can change while the service runs."""

import logging
import os
from pathlib import Path

from trio_extreme import Settings, aio

logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
logging.getLogger("trio_extreme").setLevel(logging.INFO)

# Nothing connects before `async with conn`.
conn = aio.open_connection(Settings.from_env(operation_timeout=5))


def database_url() -> str:
    return Path(os.environ["DATABASE_URL_FILE"]).read_text().strip()
