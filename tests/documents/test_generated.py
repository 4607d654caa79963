"""The stubs and the API reference are generated from the signatures and docstrings of the package."""

import pytest

from tests.bridge.stubs import FACES, Stub, path_of
from tests.documents.reference import FOLDER, reference


@pytest.mark.slow
def test_the_generated_files_are_current():
    expected = {path_of(name): Stub(name).text() for name in FACES} | reference()
    assert set(FOLDER.iterdir()) <= set(expected)
    if outdated := [path.name for path, text in expected.items() if path.read_text("utf-8") != text]:
        pytest.fail(f"run `.venv/bin/nox -s generate` to update {', '.join(outdated)}", pytrace=False)
