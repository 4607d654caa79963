"""Starting the command line, before any command is known."""

import importlib
import sys
from unittest.mock import Mock

import pytest

from trio_extreme.cli import main

ROOT = "trio_extreme.cli.root"


def test_importing_the_module_runs_nothing():
    assert importlib.import_module("trio_extreme.__main__").main is main


def test_a_missing_module_of_ours_is_not_mistaken_for_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, ROOT, None)
    with pytest.raises(ModuleNotFoundError, match=ROOT):
        main(["--version"])


def test_ctrl_c_during_the_imports_exits_with_130(monkeypatch):
    monkeypatch.delitem(sys.modules, ROOT, raising=False)
    monkeypatch.setattr(sys, "meta_path", [Mock(find_spec=Mock(side_effect=KeyboardInterrupt)), *sys.meta_path])
    with pytest.raises(SystemExit) as ended:
        main(["--version"])
    assert ended.value.code == 130
