"""The `dsd-node` command line. Heavy imports are deferred until a command needs them."""

import logging
from collections.abc import Callable
from contextlib import nullcontext
from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dsd_core.cli.grouped_help import GroupedCommand
from dsd_core.cli.interpreter import shorten_gil_waits
from dsd_core.cli.log_options import with_log_options
from dsd_core.cli.option_types import UserPath
from dsd_core.cli.settings import NodeProgram, config
from dsd_node.commands.doctor_process import DoctorCommand, run_doctor
from dsd_node.commands.invitation_options import invitation_commands
from dsd_node.commands.model_options import CHAT_TEMPLATE, YARN
from dsd_node.commands.option_table import NODE_OPTIONS
from dsd_node.commands.plan_options import MACHINES, ROUND_TRIP, PlanningHome
from dsd_node.commands.setup import setup

if TYPE_CHECKING:
    from dsd_node.commands.invitations import Invitations

PROGRAM = "dsd-node"
JOIN_HELP = "The swarm to join: HOST[:PORT] of a node, a join code as CODE[@HOST], or a join token. [default: the last swarm]"
SIZING = (
    "--memory", "--context-length", "--sessions", "--kv-cache-type", "--cpu-moe", "--expert-cache", "--swa-full",
    "--reserve-for-drafter",
)  # fmt: skip


@click.group(cls=NodeProgram, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110})
@click.version_option(package_name="dsd", prog_name=PROGRAM)
def cli() -> None:
    """Serve a span of a model's layers to the swarm.

    \b
    Examples:
      dsd-node plan --model Qwen/Qwen3-8B                   what a model takes, and what fits here
      dsd-node start                                        the embedded model, as much of it as fits
      dsd-node start --join HOST --memory 8                 the swarm's model, the layers that it lacks
      dsd-node status                                       whether this machine's node is needed, and its work
      dsd-node start --model Qwen/Qwen3-8B --layers 0:18    the first half of a model from the hub
      dsd-node start --role drafter                         a small model that drafts for clients without one
      dsd-node relay                                        no model; connects nodes behind home routers
    """


cli.command_class = GroupedCommand


@cli.command(params=[*(option.for_click() for option in NODE_OPTIONS.values()), CHAT_TEMPLATE, YARN])
@click.option("--reserve-for-drafter", metavar="auto|NAME", hidden=True, help="Leave memory free for this draft model.")
@click.option("--reserve-for-model", metavar="NAME", hidden=True, help="Leave memory free for a second node with this model.")
@click.option("--new-option", "new_options", multiple=True, hidden=True)  # `dsd up` sets this field of NodeConfig.
@click.option("--beside", type=UserPath(), metavar="DIR", hidden=True, help="Run as the second node of the node in DIR.")
@click.option("--pause-dir", type=UserPath(), metavar="DIR", hidden=True, help="Only relay while DIR has a file named pause.")
@click.option("--join", multiple=True, metavar="ADDRESS|CODE|TOKEN", help=JOIN_HELP)
@click.option("--private", is_flag=True, help="Start a private swarm, which admits only holders of its join token.")
@click.option(
    "--data-dir",
    type=UserPath(),
    metavar="DIR",
    help="Directory for the node's key and known peers. [default: the user's data directory; none for port 0]",
)
@click.option("--insecure-loopback", is_flag=True, help="Disable TLS. Allowed only on a loopback address.")
@click.option("--fresh", is_flag=True, help="Forget the options of earlier starts, such as --memory and --hours.")
@click.option("--wait", is_flag=True, help="Retry while the network, the peers or the hub are not up, instead of exiting.")
@click.option("--json", is_flag=True, help="Print one line of JSON when ready; with --wait, one for each state.")
@with_log_options
def start(**given: Any) -> None:
    """Load a span of layers and serve it until Ctrl-C.

    When ready, the node prints a join token with the addresses and keys of itself and its known peers. Pass it to --join of
    other nodes and of dsd-client. The swarm, the limits, and the options of the address and the model are saved for a restart.
    """
    from dsd_core.cli import command
    from dsd_node.commands.saved_options import with_saved_options

    node, options = with_saved_options(given)
    with options.starting() if options else nullcontext():
        from dsd_node.commands.start import serve, serve_for_volunteer  # importing torch, transformers and grpc takes seconds

        log_format = click.get_current_context().params["log_format"]
        shorten_gil_waits()
        command.run(serve(node) if node.has_launcher else serve_for_volunteer(node, options, log_format))


def _as_for_start(*flags: str, **changes: Any) -> Callable[[click.Command], click.Command]:
    """Give a command these options of `start`, perhaps with another default or help."""

    def add(command: click.Command) -> click.Command:
        for flag in reversed(flags):
            option = copy(next(option for option in start.params if flag in option.opts))
            if declared := NODE_OPTIONS.get(flag.removeprefix("--")):
                option = replace(declared, **changes).for_click(envvar=option.envvar, type=option.type)
            else:
                vars(option).update(changes)
            command.params.insert(0, option)
        return command

    return add


@_as_for_start("--listen", default="0.0.0.0:4100", shown_default="", help="Address to listen on.")
@_as_for_start("--announce", "--join", "--private")
@_as_for_start("--relay", default="256", shown_default="")
@_as_for_start("--relay-bandwidth", default=200)
@_as_for_start("--data-dir", help="Directory for the relay's key and known peers.")
@_as_for_start("--metrics")
@_as_for_start("--wait", help="Retry while the address is not up or cannot be dialled, instead of exiting.")
@_as_for_start("--json")
@cli.command()
@with_log_options
def relay(**given: Any) -> None:
    """Bootstrap a swarm and relay for nodes behind home routers.

    Run it on a machine that everyone can reach, and give them its join token. It loads no model, needs one open TCP port, and
    cannot read the traffic that it forwards.
    """
    from dsd_core.cli import command
    from dsd_node.commands.node_options import node_config
    from dsd_node.commands.relay import serve_relay

    shorten_gil_waits()
    command.run(serve_relay(node_config(given)))


@_as_for_start("--data-dir", help="The node's directory. [default: every running node in a default one]")
@_as_for_start("--json", help="Print one JSON object.")
@cli.command()
def status(data_dir: Path | None, json: bool) -> None:
    """Show what this machine's node serves, whether its swarm needs it, and what it has done. Exits with 0 if it runs."""
    from dsd_node.commands.status import print_status

    print_status(data_dir, as_json=json)


@_as_for_start("--model", shown_default="the embedded one")
@_as_for_start("--layers", help="Layers to check, from A up to but excluding B.")
@_as_for_start(*SIZING)
@_as_for_start("--listen", help="Listen address to check.")
@_as_for_start("--no-port-mapping", "--announce")
@_as_for_start("--join", metavar="ADDRESS|TOKEN", help="Peer to test the network with. [default: the last swarm]")
@_as_for_start("--data-dir", help="Directory with the node's key and known peers.")
@_as_for_start("--device", "--dtype")
@_as_for_start("--json", help="Print the findings as one JSON object.")
@cli.command(cls=DoctorCommand)
@with_log_options
def doctor(**given: Any) -> None:
    """Check whether `start` would work with the same options, and suggest fixes.

    Known peers are asked to dial this machine back. If they cannot, port mapping and relays are tried, and then undone.
    Exits with 1 if a check fails. A running node is examined as it is. Without options, this is `dsd doctor`.
    """
    from dsd_core.cli import command

    context = click.get_current_context()
    if examine := context.obj:  # This is the doctor's own process.
        examine(given)
    else:
        context.exit(command.run(run_doctor(context)))


@_as_for_start("--model", shown_default="the embedded one")
@_as_for_start(*SIZING, "--device", "--dtype", "--draft-head")
@_as_for_start("--json", help="Print the plan as one JSON object.")
@cli.command(params=[MACHINES, ROUND_TRIP])
@with_log_options
def plan(machines: str | None, round_trip: int | None, **given: Any) -> None:
    """Show how a model would run, without downloading it.

    Says whether it is supported, and its memory at several context lengths. For the machines, it states the split, what spills
    into RAM, the draft head, the context, the download and an estimate of the speed. Exits with 7 if it is not supported.
    """
    from dsd_node.commands.node_options import node_config
    from dsd_node.commands.plan import print_plan

    node, home = node_config(given), click.get_current_context().find_object(PlanningHome)
    settings = node.model, node.device, node.dtype, node.memory, node.sizing, node.draft_head
    print_plan(*settings, as_json=node.json, machines=machines, round_trip_ms=round_trip, home=home)
    if node.model is None:
        logging.getLogger("dsd_node").warning("no --model was given, so this is about the toy model; try --model smollm2")


@cli.command()
@click.argument("peer", metavar="[ADDRESS|TOKEN]", default="127.0.0.1:4100")
@click.option("--insecure-loopback", is_flag=True, help="Connect without TLS, to a node that was started with this flag.")
@click.option("--join", multiple=True, metavar="TOKEN", help="Join token of the private swarm that the node belongs to.")
def health(peer: str, insecure_loopback: bool, join: tuple[str, ...]) -> None:
    """Check whether a node is serving, and exit with 0 if it is.

    The default address is 127.0.0.1:4100. A node of a private swarm requires its join token.
    """
    from dsd_core.cli import command
    from dsd_node.commands.health import require_healthy

    command.run(require_healthy(peer, insecure_loopback=insecure_loopback, join=join))


def _founders_dir(data_dir: Path | None) -> Path:
    from dsd_core.address import DEFAULT_PORT
    from dsd_core.system import data_dirs

    return data_dir or data_dirs.default(f"node-{DEFAULT_PORT}")


def _open_invitations(data_dir: Path | None) -> "Invitations":
    from dsd_node.commands.invitations import Invitations

    return Invitations(_founders_dir(data_dir))


_FOUNDERS_DIR = click.option(
    "--data-dir", type=UserPath(), metavar="DIR", help="Directory of the founder's node. [default: that of a node on port 4100]"
)
for _command in invitation_commands(_FOUNDERS_DIR, _open_invitations, _founders_dir):
    cli.add_command(_command)
cli.add_command(setup)
cli.add_command(config)


def main() -> None:
    """Run the `dsd-node` command."""
    from dsd_core.cli import command

    command.main(cli, PROGRAM, terminated=0)  # SIGTERM is the normal way to stop a node


if __name__ == "__main__":
    main()
