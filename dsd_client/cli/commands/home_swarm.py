"""Points a command that names no swarm at that of a `dsd up` or a node that runs on this machine."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import click

from dsd_core.errors import UsageError
from dsd_core.system import data_dirs


def with_home_swarm(given: Mapping[str, Any], *, before_last_swarm: bool = False) -> dict[str, Any]:
    """Fill in a command's `join`, `data_dir`, `model` and `trust` from `dsd up`, or else its `join` from a running node.

    The client's own last swarm comes first, unless `before_last_swarm`. Raises UsageError if nodes run in different swarms,
    since a prompt for a private one must not reach another.
    """
    if given["join"] or given["data_dir"] or given["insecure_loopback"]:
        return dict(given)
    from dsd_core.local_state.home_files import HomeFiles  # `--help` should not wait for the imports of cryptography.
    from dsd_core.local_state.node_files import are_of_one_swarm, join_token_of, running_nodes
    from dsd_core.network.joining.last_swarm import LastSwarm

    home, are_swarms_mixed = HomeFiles(), False
    with suppress(UsageError):  # `dsd` itself reports damaged files.
        if not before_last_swarm and LastSwarm(data_dirs.default("client")).read() is not None:
            return dict(given)
        if home.is_running():
            options = home.client_options()
            return {**given, **{name: given[name] or value for name, value in options.items() if name in given}}
        nodes = running_nodes()
        are_swarms_mixed = not are_of_one_swarm(nodes)
        if nodes and not are_swarms_mixed:
            directory, state = next(iter(nodes.items()))
            if len(nodes) > 1 or home.setup_file.exists():
                click.echo(f"note: this uses the swarm of the node in {directory}; --join names another", err=True)
            return {**given, "join": (join_token_of(directory, state),)}
    if are_swarms_mixed:
        raise UsageError("this machine's nodes are in different swarms", "name one with --join")
    return dict(given)
