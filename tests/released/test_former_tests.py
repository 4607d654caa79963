"""The selection of a release's tests, and the list of those that must fail."""

import pytest

from tests.released import former_tests, public

RECORD = {
    "trio_extreme.Event": "class",
    "trio_extreme.Event.schema": "attribute",
    "trio_extreme.embedded.Node": "class",
}


@pytest.mark.parametrize(
    ("source", "is_selected"),
    [
        ("from trio_extreme import Event, embedded\ndef test_it(conn): Event.__name__, embedded", True),
        ("from trio_extreme.model.events import Event\ndef test_it(): Event", True),
        ("from trio_extreme.wire import schema\ndef test_other(): schema\ndef test_it(): pass", True),
        ("class Own:\n def get(self): self._own\ndef test_it(): Own", True),
        ("from trio_extreme.wire import schema\ndef test_it(): schema", False),
        ("import trio_extreme.wire as wire\ndef test_it(): wire", False),
        ("def test_it():\n from trio_extreme.wire import schema", False),
        ("def test_it(conn): conn._engine", False),
        ("def test_it(monkeypatch): monkeypatch.setattr('trio_extreme.engine.DELAY', 1)", False),
        ("from trio_extreme import wire\nSIZE = wire.SIZE\ndef test_it(fixture): pass\ndef fixture(): SIZE", False),
    ],
)
def test_a_test_is_selected_unless_it_uses_an_internal(source, is_selected):
    assert ("test_it" in public.tests_in(source, public.public_names(RECORD))) == is_selected


def test_only_changed_and_removed_files_are_selected(tmp_path, monkeypatch):
    source = "def test_it(): assert 1"
    suites = {
        "former": {"same": source, "changed": source, "removed": source},
        "today": {"same": source, "changed": "def test_it(): assert 2", "added": source},
    }
    for suite, files in suites.items():
        folder = tmp_path / suite / "tests/model"
        folder.mkdir(parents=True)
        for name, text in files.items():
            (folder / f"test_{name}.py").write_text(text, "utf-8")
    monkeypatch.setattr(former_tests, "ROOT", tmp_path / "today")
    selected = former_tests.select(tmp_path / "former", RECORD)
    assert selected == ["tests/model/test_changed.py::test_it", "tests/model/test_removed.py::test_it"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listed", "code"),
    [
        (["test_some[0]"], pytest.ExitCode.OK),
        ([], pytest.ExitCode.TESTS_FAILED),
        (["test_some"], pytest.ExitCode.TESTS_FAILED),
        (["test_some[0]", "test_left_out"], pytest.ExitCode.USAGE_ERROR),
    ],
    ids=["exact", "an unlisted one fails", "a listed one passes", "a listed one is not run"],
)
def test_exactly_the_listed_tests_must_fail(tmp_path, listed, code):
    source = "import pytest\n@pytest.mark.parametrize('n', [0, 1])\ndef test_some(n): assert n\n"
    (tmp_path / "test_it.py").write_text(source + "def test_left_out(): assert False")
    corrected = {f"test_it.py::{name}": "words" for name in listed}
    assert former_tests.run(tmp_path, ["test_it.py::test_some"], corrected, []) == code
