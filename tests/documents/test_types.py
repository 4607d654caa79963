"""The manual's services and listeners pass mypy. `.ci/check-new-files` checks those in examples/."""

import re
import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests.support.example_shop import FILES, save
from tests.support.page_examples import examples_of, in_template
from tests.support.pages import MANUAL, ROOT
from tests.support.versioned_service import DJANGO, block_with, with_sqlalchemy

pytestmark = [pytest.mark.slow, pytest.mark.skipif(find_spec("mypy") is None, reason="mypy is in the group `check`")]

# Other blocks import these.
MODULES = {"shop.py", "sales.py"}


def programs():
    """Return each example that creates a listener, or opens a connection from the environment."""
    found = {"partitions.py": in_template(block_with("partitions=16", page="partitions"))}
    found["feed_on_trio.py"] = block_with("trio.run(", page="live-updates")
    found["feed_on_asyncio.py"] = block_with("aio.lifespan", page="live-updates")
    found["orders.py"] = block_with("trio.run(", page="web-services-on-trio")
    found["replica.py"] = block_with("standby=True", page="tutorial")
    for page in MANUAL:
        for number, (kind, source, name) in enumerate(examples_of(page)):
            if name in MODULES:
                found.setdefault(name, source)
            elif not kind.endswith(("text", "toml")) and re.search(r"Listener\(|from_env\(", source):
                found[f"{page.stem.replace('-', '_')}_{number}.py"] = source
    return found


def test_the_services_and_listeners_of_the_manual_pass_mypy(tmp_path):
    service = {name.replace("shop/", "service/"): source for name, source in with_sqlalchemy(FILES).items()}
    django = {name: source for name, source in DJANGO.items() if name != "views.py"}
    files = programs() | service | django
    save(tmp_path, files)
    settings = "[mypy]\ncheck_untyped_defs = True\nexplicit_package_bases = True\nfollow_imports = silent\n"
    settings += f"mypy_path = {ROOT}\n"
    settings += "[mypy-django.*,celery.*]\nignore_missing_imports = True\nfollow_imports = skip\n"
    save(tmp_path, {"mypy.ini": settings})
    command = [sys.executable, "-m", "mypy", *files]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
