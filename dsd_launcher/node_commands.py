"""`dsd plan` and `dsd setup`: the commands of `dsd-node`, run in this process."""

from collections.abc import Sequence

from dsd_core.cli.settings import settable
from dsd_core.home_files import Setup
from dsd_launcher.home import Home
from dsd_node.__main__ import cli as node_cli


def plan(home: Home, arguments: Sequence[str]) -> None:
    """Plan with the model and the options that `dsd up` has saved. The user's `arguments` may begin with another model."""
    setup = home.read_setup() or Setup(())
    saved = {"model": setup.model or home.read_state().model, **setup.options}
    options = [f"--{key}={value}" for key, value in saved.items() if value and key in settable(node_cli.commands["plan"])]
    if arguments and not arguments[0].startswith("-"):
        options.append("--model")
    run_node("plan", *options, *arguments)


def run_node(*arguments: str) -> None:
    if exit_code := node_cli.main(arguments, prog_name="dsd", standalone_mode=False, windows_expand_args=False):
        raise SystemExit(exit_code)
