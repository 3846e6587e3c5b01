"""`dsd plan` and `dsd setup`: the commands of `dsd-node`, run in this process."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from dsd_core.cli.settings import settable
from dsd_core.local_state.fetched_drafter import needs_fetching
from dsd_core.local_state.home_files import Setup
from dsd_launcher.home import Home
from dsd_launcher.programs import drafter_of
from dsd_launcher.up_options import FOR_NODE, as_arguments
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands.plan_options import PlanningHome

if TYPE_CHECKING:
    from dsd_node.forecast.machines import SwarmMachine


def plan(home: Home, arguments: Sequence[str], *, is_default_home: bool) -> None:
    """Plan with the model and the options that `dsd up` has saved. The user's `arguments` may begin with another model."""
    setup = home.read_setup() or Setup(())
    of_plan = settable(node_cli.commands["plan"])
    options = as_arguments((option for flag, option in FOR_NODE.items() if flag in of_plan), setup.options)
    if model := setup.model or home.read_state().model:
        options.append(f"--model={model}")
    if arguments and not arguments[0].startswith("-"):
        options.append("--model")

    def ask_swarm() -> "list[SwarmMachine]":
        from dsd_launcher.swarm_machines import ask_for_records, running_machines, seeds_of  # `--help` needs none of it.

        return running_machines(home, ask_for_records(seeds_of(home, is_default_home=is_default_home)))

    typed_flags = frozenset(argument.partition("=")[0] for argument in arguments if argument.startswith("--"))
    run_node("plan", *options, *arguments, home=PlanningHome(ask_swarm, typed_flags, needs_fetching(drafter_of(setup))))


def run_node(*arguments: str, home: PlanningHome | None = None) -> None:
    if exit_code := node_cli.main(arguments, prog_name="dsd", standalone_mode=False, windows_expand_args=False, obj=home):
        raise SystemExit(exit_code)
