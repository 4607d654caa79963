"""Reads "Coming from kurrentdbclient", so that the comparisons run the guide's own code and not a copy of it.

A test compares the two clients in one of three ways:

- It asserts that they behave alike. A new difference fails this test until the guide states it.
- It calls `find_row` for a difference that raises no error, and runs the row's remedy.
- It asserts both outcomes of a difference that the guide states outside the first table.
"""

import re
from dataclasses import dataclass

import trio_extreme
from tests.support.pages import read_page

PAGE = read_page("from-kurrentdbclient")
PUBLIC_NAMES = {name: getattr(trio_extreme, name) for name in trio_extreme.__all__}


def code_in(text):
    return re.findall(r"`([^`]+)`", text)


def evaluate(code, **names):
    return eval(code, PUBLIC_NAMES | names)  # noqa: S307 - the code is the guide's


def table(heading):
    """Return the rows of the table below a heading, without its header. Each row is a list of cells."""
    (section,) = re.findall(rf"^## {heading}\n(.*?)(?=^## |\Z)", PAGE, re.DOTALL | re.MULTILINE)
    _, *rows = re.findall(r"^\| (.*) \|$", section, re.MULTILINE)
    return [row.split(" | ") for row in rows]


@dataclass
class Row:
    """A row of the table of differences."""

    #: The first piece of code in the first column. It identifies the row, so the prose is free to change.
    subject: str
    #: The pieces of code in the last column.
    remedies: list[str]

    def remedy(self, index=0, /, **names):
        """Run a remedy that is an expression, with the variables that it uses."""
        return evaluate(self.remedies[index], **names)

    def arguments(self):
        """Return the keyword arguments of a remedy such as `emit=False`."""
        return evaluate(f"dict({self.remedies[0]})")

    def check(self, *, theirs, ours, remedied):
        """Assert that a literal port behaves differently, and that the remedy restores the old behaviour."""
        assert ours != theirs, f"`{self.subject}` is no difference: both clients give {ours!r}"
        assert remedied == theirs, f"the remedy for `{self.subject}` gives {remedied!r} instead of {theirs!r}"


ROWS = [Row(code_in(theirs)[0], code_in(remedy)) for theirs, _, remedy in table("Differences that raise no error")]


def find_row(subject):
    rows = [row for row in ROWS if row.subject == subject]
    assert len(rows) == 1, f"the guide's table of differences needs one row for `{subject}`, but has {len(rows)}"
    return rows[0]


def old_filter():
    """Return the guide's equivalent of the default filter of kurrentdbclient."""
    return find_row("filter_exclude").arguments()["filter"]


def old_settings():
    """Return the guide's equivalent of the default settings of kurrentdbclient's groups."""
    return find_row("create_subscription_to_stream").remedy()
