"""`trio-extreme completion`: print the script with which a shell completes our commands."""

from functools import partial

import click
from click.shell_completion import ShellComplete, get_completion_class

from trio_extreme.cli.shared.closed_pipe import ClosedPipe
from trio_extreme.cli.shared.output import write
from trio_extreme.cli.shared.running import run

_EPILOG = """\
\b
bash: trio-extreme completion bash > ~/.local/share/bash-completion/completions/trio-extreme
zsh:  trio-extreme completion zsh > "${fpath[1]}/_trio-extreme"
fish: trio-extreme completion fish > ~/.config/fish/completions/trio-extreme.fish
"""


@click.command(epilog=_EPILOG)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, *, shell: str) -> int:
    """Print the script with which a shell completes commands and options."""
    root = context.find_root()
    kind = get_completion_class(shell)
    assert kind is not None
    name = root.info_name or ""
    variable = f"_{name}_COMPLETE".replace("-", "_").upper()
    # The method for bash starts a bash to ask for its version, which need not be on this machine.
    script = ShellComplete.source(kind(root.command, {}, name, variable))
    return run(partial(write, script.encode()), ClosedPipe.SUCCEED)
