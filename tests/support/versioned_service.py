"""The code that the manual shows for versioned deploys, for the tests that follow it."""

import re
import sys
from contextlib import ExitStack, contextmanager
from textwrap import dedent
from urllib.parse import urlsplit

import trio

from tests.support.example_processes import TIMEOUT, running, serving
from tests.support.example_shop import FILES, edited, edited_files, save
from tests.support.pages import ROOT
from tests.support.postgres import PASSWORD
from tests.support.read_models import blocks_of
from trio_extreme import InvalidArgument, ReadModelVersion

NUMBER = "20270104_0930"


def block_with(text, language="py", page="version-recipes"):
    (block,) = [block for block in blocks_of(page, language) if text in block]
    return dedent(block)


async def run_command(word, dsn, *more, page="versioned-deploys"):
    """Run the page's command line that has this word, and return its exit code."""
    line = block_with(word, "sh", page).splitlines()[-1]
    _, *arguments = re.sub(r"postgresql://\S+", dsn, line).split()
    command = [sys.executable, "-m", "trio_extreme", *arguments, *more]
    return (await trio.run_process(command, cwd=ROOT, check=False)).returncode


# --- the files of the three services

STORE = "store = PostgresCheckpoints(database_url, version=VERSION, setup=SETUP)\n"
_ORM_QUERY = """async def sales() -> dict[str, int]:
    async with reports.Session() as db:
        rows = await db.execute(reports.sa.select(reports.Sale.item, reports.sa.func.count()).group_by("item"))
        return {item: many for item, many in rows}


"""


def with_sqlalchemy(files):
    """Return the files of the service after the page's changes for SQLAlchemy."""
    return edited_files(
        files | {"shop/db.py": block_with("create_async_engine", page="sqlalchemy")},
        (
            re.compile(r"^SETUP = .*?(?=^def make_listener)", re.DOTALL | re.MULTILINE),
            block_with("class ReadModel", page="sqlalchemy"),
        ),
        (re.compile(r"def sales\(\).*?\n\n\n", re.DOTALL), _ORM_QUERY),
        ("psycopg.OperationalError", "reports.sa.exc.OperationalError"),
    )


# These tests are about the read model, so the service has no warehouse, logs its mail, and needs no secret files.
PSYCOPG = edited_files(
    {name: source for name, source in FILES.items() if not re.search("test|provision", name)},
    ('Path(os.environ["DATABASE_URL_FILE"]).read_text().strip()', 'os.environ["DATABASE_URL"]'),
    ("listener, mailer, warehouse", "listener, mailer"),
    ("import httpx", "import logging"),
    (re.compile(r"http = .*"), "http = None"),
    ('await send("/mail", event)', 'logging.getLogger("trio_extreme").info("receipt for %s", event.id)'),
)
SQLALCHEMY = with_sqlalchemy(PSYCOPG)

_VIEWS = """
from django.db.models import Count
from django.http import JsonResponse
from django.urls import path
from reports.models import Sale


def sales(request, **where):
    return JsonResponse(list(Sale.objects.filter(**where).values_list("item").annotate(Count("id"))), safe=False)


urlpatterns = [path("sales", sales), path("sales/<item>", sales)]
"""
_MAILER = """
from reports.listener import ORDERS


def send(event):
    logging.info("receipt for %s", event.id)


mailer = blocking.Outbox(conn, "mailer", send, filter=ORDERS)
"""
WSGI = "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()\n"
DJANGO = {
    "views.py": _VIEWS,
    "wsgi.py": WSGI + block_with("reports.listener import listener", page="django"),
    "reports/__init__.py": "",
    "reports/models.py": block_with("class Sale(models", page="django"),
    "reports/listener.py": block_with("setup=[Sale]", page="django"),
    "reports/management/commands/listen.py": edited(
        block_with("class Command", page="django"),
        ("class Command", f"{_MAILER}class Command"),
        ("(listener, start_timeout=30) as running", "(listener, mailer, start_timeout=30) as running"),
    ),
}


def django_settings(dsn):
    url = urlsplit(dsn)
    login = {"NAME": "postgres", "USER": url.username, "PASSWORD": PASSWORD, "HOST": url.hostname, "PORT": url.port}
    database = {"ENGINE": "django.db.backends.postgresql", "OPTIONS": {"pool": True}, **login}
    settings = {
        "ALLOWED_HOSTS": ["127.0.0.1"],
        "DATABASES": {"default": database},
        "DEFAULT_AUTO_FIELD": "django.db.models.BigAutoField",
        "INSTALLED_APPS": ["reports"],
        "ROOT_URLCONF": "views",
    }
    return "".join(f"{name} = {value!r}\n" for name, value in settings.items())


class Release:
    """The files of a service in a folder of their own, with a number and with changes."""

    def __init__(self, folder, files, number, *changes, dsn):
        self.folder = folder
        self.schema = f"reports_v{number}"
        self._is_django = "wsgi.py" in files
        # Two edits can leave the same size and time, so that Python would use the first one's bytecode.
        self._variables = {"DATABASE_URL": dsn, "DJANGO_SETTINGS_MODULE": "settings", "PYTHONDONTWRITEBYTECODE": "1"}
        self._programs = []
        self.save({**files, "settings.py": django_settings(dsn)})
        self.edit((NUMBER, number), *changes)

    def save(self, files):
        save(self.folder, files)

    def edit(self, *changes):
        self.save(edited_files({path: path.read_text("utf-8") for path in self.folder.rglob("*.py")}, *changes))

    def paste_checksum(self, checksum=None):
        """Replace the stated checksum. By default, take the one that `check_sources` tells."""
        if checksum is None:
            listed = ["shop/events.py", "shop/reports.py"]
            if self._is_django:
                listed = ["reports/models.py", "reports/listener.py"]
            try:
                ReadModelVersion("any", "1").check_sources([self.folder / name for name in listed], "")
            except InvalidArgument as error:
                checksum = re.search(r'checksum="(\w+)"', str(error))[1]
        sources = "".join(path.read_text("utf-8") for path in self.folder.rglob("*.py"))
        self.edit((re.search(r'checksum="\w+"', sources)[0], f'checksum="{checksum}"'))
        return self

    def running(self, *arguments):
        return running(self.folder, self._variables, *arguments)

    def run(self, *arguments):
        """Run a module to its end, and return the exit code with the output."""
        with self.running(*arguments) as program:
            self._programs.append(program)
            return program.process.wait(TIMEOUT), program.log

    def try_build(self):
        return self.run("django", "listen", "--build") if self._is_django else self.run("shop.release")

    def build(self):
        code, log = self.try_build()
        assert code == 0, log
        assert "Traceback" not in log, log
        return self

    @contextmanager
    def serve_web(self):
        """Start the web server of a replica, and yield it with a client."""
        gunicorn = ["gunicorn", "--preload", "--workers=2", "--bind=fd://{fd}", "wsgi"]
        command = gunicorn if self._is_django else ["uvicorn", "shop.web:app", "--fd", "{fd}"]
        with serving(self.folder, self._variables, *command) as (web, client):
            self._programs.append(web)
            yield web, client
            web.terminate()

    @contextmanager
    def replica(self):
        """Start a replica, and yield a function that returns its answer."""
        # An earlier release step may have failed, as it must after a forgotten number.
        earlier = len(self._programs)
        with ExitStack() as stack:
            if self._is_django:
                worker = stack.enter_context(self.running("django", "listen"))
                self._programs.append(worker)
            _, client = stack.enter_context(self.serve_web())
            yield lambda path="/sales": dict(client.get(path).json())
            assert not self._is_django or worker.terminate() == 0
        for program in self._programs[earlier:]:
            assert "Traceback" not in program.log, program.log

    @property
    def log(self):
        """What all its processes have written."""
        return "".join(program.log for program in self._programs)

    @property
    def receipts(self):
        return re.findall(r"receipt for (\S+)", self.log)
