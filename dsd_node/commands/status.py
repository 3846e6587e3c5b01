"""`dsd-node status`: the state of this machine's nodes, also as findings for the doctors."""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import click

from dsd_core.errors import NoPeers, UsageError
from dsd_core.local_state.home_files import HomeFiles
from dsd_core.local_state.node_files import NodeState, node_directories, running_nodes
from dsd_core.local_state.totals import describe_saved_totals, read_totals
from dsd_core.membership.names import ID_CHARACTERS
from dsd_node.commands.findings import Finding, Level
from dsd_node.commands.saved_options import as_flags, read_options


def print_status(data_dir: Path | None, *, as_json: bool) -> None:
    """Print the state of the node in `data_dir`, or else of all running ones. Raises NoPeers if none runs."""
    nodes = running_nodes(data_dir)
    if not nodes:
        raise _why_no_node(data_dir)
    if as_json:
        listed = [{"data_dir": str(path), **asdict(state), "totals": _totals_in(path)} for path, state in nodes.items()]
        click.echo(json.dumps({"nodes": listed}))
    else:
        click.echo("\n\n".join(describe_node(path, state) for path, state in nodes.items()))


def describe_node(data_dir: Path, state: NodeState) -> str:
    """Return the lines about one running node."""
    try:
        options = as_flags(read_options(data_dir))
    except UsageError as error:
        options = str(error)
    lines = state.lines() | {"served": describe_saved_totals(data_dir), "options": options, "data": str(data_dir)}
    lines["id"] = f"#{state.peer_id[:ID_CHARACTERS]}"
    return "\n".join(f"{label}: {text}" for label, text in lines.items() if text)


def _totals_in(data_dir: Path) -> dict[str, int] | None:
    with suppress(UsageError):
        return asdict(read_totals(data_dir))
    return None


def _why_no_node(data_dir: Path | None) -> NoPeers:
    if data_dir is None and HomeFiles().is_running():
        return NoPeers("this machine's node belongs to `dsd up`", "run `dsd status`")
    if data_dir:
        return NoPeers(f"no node is running with {data_dir}", "start it with `dsd-node start` and that --data-dir")
    start = "run `dsd-node start`" if node_directories() else "run `dsd-node start --join HOST`"
    return NoPeers("no node is running on this machine", start, "name its --data-dir")


def findings_of(state: NodeState) -> Iterator[Finding]:
    """A node that serves nobody is no error of its machine, but its volunteer should know."""
    yield Finding("node", Level.OK, f"{state.activity}, on {state.listen}")
    if state.problem:
        yield Finding("node", Level.WARNING, state.problem)
    if state.model:
        yield Finding("swarm", Level.OK if state.is_ready else Level.WARNING, state.model)
        yield Finding("use", Level.OK if state.is_used else Level.WARNING, state.use)
    yield Finding("served", Level.OK, state.lines()["served"])
