"""`dsd chat`, `status`, `bench` and `remember`: the commands of `dsd-client`, pointed at this machine's swarm."""

import os
import time
from collections.abc import Sequence
from pathlib import Path

from dsd_client.__main__ import COMPARISONS, NOT_IN_REPORT
from dsd_client.__main__ import cli as client_cli
from dsd_core.errors import NoPeers, Refused
from dsd_core.local_state.home_files import LauncherState, Phase
from dsd_core.local_state.node_files import NodeState, are_of_one_swarm, join_token_of, running_nodes
from dsd_core.local_state.resting_node import DIRECTORY_VARIABLE
from dsd_core.local_state.totals import describe_saved_totals
from dsd_core.membership.names import ID_CHARACTERS
from dsd_launcher.expulsion import expulsion
from dsd_launcher.home import START_POLL_SECONDS, Home
from dsd_launcher.instance import Instance
from dsd_launcher.instance_choice import ambiguous, note_choice
from dsd_launcher.output import printable, show
from dsd_launcher.plain_node import PlainNode
from dsd_launcher.programs import client_drafter
from dsd_launcher.second_model import LABEL
from dsd_node.commands.status import describe_node

FIRST_NEWS_SECONDS = 2.0
"""How long a command waits for the state of a starting `dsd up`, which is published a little later than it is printed."""


def with_report(arguments: Sequence[str]) -> list[str]:
    """Add --report to the arguments of `bench` unless they ask for a comparison, which has no time limit."""
    options = (option for option in client_cli.commands["bench"].params if option.name in NOT_IN_REPORT)
    of_comparison = {*COMPARISONS, *(flag for option in options for flag in option.opts)}
    is_comparison = any(argument.partition("=")[0] in of_comparison for argument in arguments)
    return [*arguments] if is_comparison else ["--report", *arguments]


def run_client(home: Home, name: str, arguments: Sequence[str]) -> None:
    """Run the command `name` of `dsd-client` in this process. The user's `arguments` override the setup."""
    flags = {argument.partition("=")[0] for argument in arguments}
    starts_own_swarm = flags >= {"--delay", "--model"}
    uses_home = flags.isdisjoint(("-h", "--help", "--join")) and not starts_own_swarm
    if uses_home and (node := _volunteers_node(home)):
        os.environ["DSD_JOIN"] = join_token_of(*node)
        os.environ[DIRECTORY_VARIABLE] = str(node[0])
    elif uses_home:
        setup = home.require_setup()
        if setup.model is None:
            _wait_for_first_news(home)
        state = home.read_state() if home.is_running() else None
        if state and state.phase == Phase.WAITING and not state.pause and setup.model is None and state.model is None:
            if name == "status" and "--json" not in flags:
                show("not ready: this machine has not found its swarm's model")
            raise NoPeers(printable(state.detail))  # A client would wait for half a minute to learn the same.
        join = home.client_options()["join"]
        if objection := expulsion(home):  # No peer may be left to tell the client.
            raise Refused(objection)
        os.environ["DSD_JOIN"] = " ".join(join)
        os.environ["DSD_DATA_DIR"] = str(home.client_dir)
        os.environ[DIRECTORY_VARIABLE] = str(home.directory)
        if "trust" in setup.options:
            os.environ["DSD_TRUST"] = setup.options["trust"]
        if name == "chat" and "acceptance" in setup.options:
            os.environ["DSD_ACCEPTANCE"] = setup.options["acceptance"]
        if name == "chat" and "reasoning" in setup.options:
            os.environ["DSD_REASONING"] = setup.options["reasoning"]
        if setup.model and not (name == "chat" and setup.is_founder):  # The founder's chat follows its own switches.
            os.environ["DSD_MODEL"] = setup.model
        if state:
            os.environ["DSD_DRAFTER"] = client_drafter(setup, state.drafter)
    _run(name, arguments)


def _run(name: str, arguments: Sequence[str]) -> None:
    client_cli.main([name, *arguments], prog_name="dsd", standalone_mode=False, windows_expand_args=False)


def _wait_for_first_news(home: Home) -> None:
    """Give a node that has only just started a moment to find its swarm's model, or to say what it waits for."""
    deadline = time.monotonic() + FIRST_NEWS_SECONDS
    while time.monotonic() < deadline and home.is_running():
        state = home.read_state()
        if state.phase != Phase.STARTING or state.model is not None:
            return
        time.sleep(START_POLL_SECONDS)


def _volunteers_node(home: Home) -> tuple[Path, NodeState] | None:
    """Return a node that `dsd-node start` runs on a machine without `dsd up`, with its data directory.

    Raises UsageError if several run in different swarms, since a prompt for a private one must not reach another.
    """
    nodes = {} if home.setup_file.exists() else running_nodes(None if home.directory == Home().directory else home.directory)
    if len(nodes) > 1:
        if not are_of_one_swarm(nodes):
            raise ambiguous([PlainNode(directory) for directory in nodes])
        note_choice(PlainNode(next(iter(nodes))))
    return next(iter(nodes.items()), None)


def show_status(instance: Instance, arguments: Sequence[str]) -> None:
    """Print the summary of the swarm and then this machine's state, which helps most when the swarm does not answer."""
    is_plain = not isinstance(instance, Home)
    home = Home(instance.directory)
    shows_machine = "--json" not in arguments and (is_plain or home.read_setup() is not None)
    node = running_nodes(instance.directory).get(instance.directory) if is_plain else None
    if is_plain and node is None:
        if shows_machine:
            show(f"served: {describe_saved_totals(instance.directory)}")
        raise NoPeers("this machine's node is stopped", f"{instance.start_command} starts it")
    try:
        if node:
            os.environ["DSD_JOIN"] = join_token_of(instance.directory, node)
            _run("status", ["--summary", *arguments])
        else:
            run_client(home, "status", ["--summary", *arguments])
    finally:
        if shows_machine:
            show("")
            if node:
                show(describe_node(instance.directory, node))
            else:
                served = describe_saved_totals(home.node_dir) if home.require_setup().seeds.may_serve else ""
                _show_machine(home.read_state() if home.is_running() else LauncherState("stopped; `dsd up` starts it"), served)
            show("more: `dsd status --details`, `dsd doctor`")


def _show_machine(state: LauncherState, served: str = "") -> None:
    drafts = "; ".join(filter(None, (state.drafts, state.drafter_detail)))
    lines = {"this machine": state.describe(), "problem": "" if state.problem in state.detail else state.problem}
    lines[LABEL] = state.second_phase and f"{state.second_phase}: {state.second_detail}"
    lines |= {"page": state.describe_page(), "drafts": drafts, "waiting": state.outage, "served": served}
    lines["id"] = f"#{state.peer_id[:ID_CHARACTERS]}" if state.peer_id else ""
    for label, text in lines.items():
        if text:
            show(f"{label}: {printable(text)}")
