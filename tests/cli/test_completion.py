"""`trio-extreme completion`."""

import pytest


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_the_script_is_printed_without_the_shell_installed(cli, shell, monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    result = cli("completion", shell)
    assert (result.code, result.err) == (0, "")
    assert f"_TRIO_EXTREME_COMPLETE={shell}_complete" in result.out


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("trio-extreme rea", "read"),
        ("trio-extreme exp", "export"),
        ("trio-extreme del", "delete"),
        ("trio-extreme meta se", "set"),
        ("trio-extreme meta set people --max-c", "--max-count"),
        ("trio-extreme report --sort wr", "written"),
        ("trio-extreme serve --as 3", "3.9.4"),
        ("trio-extreme watch people --ty", "--types"),
    ],
)
def test_commands_options_and_values_are_completed(cli, monkeypatch, words, expected):
    monkeypatch.setenv("_TRIO_EXTREME_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", words)
    monkeypatch.setenv("COMP_CWORD", str(len(words.split()) - 1))
    result = cli()
    assert (result.code, result.out) == (0, f"plain,{expected}\n")
