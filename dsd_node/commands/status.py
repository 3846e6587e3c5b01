"""`dsd-node status`: the state of this machine's nodes, also as findings for the doctors."""

import json
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import click

from dsd_core.errors import NoPeers, UsageError
from dsd_core.home_files import HomeFiles
from dsd_core.node_files import NodeState, node_directories, running_nodes
from dsd_node.commands.findings import Finding, Level
from dsd_node.commands.saved_options import as_flags, read_options


def print_status(data_dir: Path | None, *, as_json: bool) -> None:
    """Print the state of the node in `data_dir`, or else of all running ones. Raises NoPeers if none runs."""
    nodes = running_nodes(data_dir)
    if not nodes:
        raise _why_no_node(data_dir)
    if as_json:
        click.echo(json.dumps({"nodes": [{"data_dir": str(path), **asdict(state)} for path, state in nodes.items()]}))
        return
    blocks = []
    for path, state in nodes.items():
        try:
            options = as_flags(read_options(path))
        except UsageError as error:
            options = str(error)
        lines = state.lines() | {"options": options, "data": str(path)}
        blocks.append("\n".join(f"{label}: {text}" for label, text in lines.items() if text))
    click.echo("\n\n".join(blocks))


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
