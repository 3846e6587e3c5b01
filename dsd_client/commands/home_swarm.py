"""Points a command that names no swarm at that of a `dsd up` or a node that runs on this machine."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from dsd_core import data_dirs
from dsd_core.errors import UsageError


def with_home_swarm(given: Mapping[str, Any], *, before_last_swarm: bool = False) -> dict[str, Any]:
    """Fill in a command's `join`, `data_dir`, `model` and `trust` from `dsd up`, or else its `join` from a running node.

    The client's own last swarm comes first, unless `before_last_swarm`.
    """
    if given["join"] or given["data_dir"] or given["insecure_loopback"]:
        return dict(given)
    from dsd_core.home_files import HomeFiles  # `--help` should not wait for the imports of cryptography.
    from dsd_core.network.joining.last_swarm import LastSwarm
    from dsd_core.node_files import join_token_of, running_nodes

    home = HomeFiles()
    with suppress(UsageError):  # `dsd` itself reports damaged files.
        if not before_last_swarm and LastSwarm(data_dirs.default("client")).read() is not None:
            return dict(given)
        if home.is_running():
            options = home.client_options()
            return {**given, **{name: given[name] or value for name, value in options.items() if name in given}}
        if node := next(iter(running_nodes().items()), None):
            return {**given, "join": (join_token_of(*node),)}
    return dict(given)
