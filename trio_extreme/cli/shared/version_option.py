"""`--as VERSION`: which server the embedded node imitates."""

import click

from trio_extreme.cli.shared.options import Decorator, as_bad_parameter
from trio_extreme.embedded.versions import ALL_VERSIONS, find_version

_LINES = "".join(f"  {version.name:<7}  {version.summary}\n" for version in ALL_VERSIONS.values())
SERVERS = f"""\
\b
The versions for --as, and what is new in each. 5.0 is short for 5.0.11.
{_LINES}"""


def version_option(help: str) -> Decorator:
    """Return the option `--as`, whose value is the full name of a version."""

    def parse(name: str) -> str:
        with as_bad_parameter():
            return find_version(name).name

    def complete(_context: click.Context, _parameter: click.Parameter, prefix: str) -> list[str]:
        return [short for short in ALL_VERSIONS if short.startswith(prefix)]

    return click.option(
        "--as", "version", type=parse, default="4.1.1", metavar="VERSION", shell_complete=complete, help=help
    )
