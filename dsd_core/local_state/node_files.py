"""Finds the nodes that `dsd-node start` runs on this machine, and reads the state that they publish."""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from dsd_core.address import Address
from dsd_core.cli.settings import config_file
from dsd_core.local_state.home_files import HomeFiles
from dsd_core.membership.ids import PeerId
from dsd_core.network.access.founder import founders_invitation
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.private_json import read_json
from dsd_core.system import data_dirs

STATE_FILE = "node-state.json"


@dataclass(frozen=True, slots=True)
class NodeState:
    """A running node's report on itself. The texts are for display, and hold no control characters."""

    listen: str
    """The HOST:PORT at which this machine reaches the node."""
    peer_id: str
    activity: str = "starting"
    """The node's present activity, such as "serving layers 0:15 of 'smollm2'"."""
    model: str = ""
    """A sentence that says that the swarm's model is ready, or else what it lacks."""
    is_ready: bool = False
    """Whether the swarm serves all layers of the model."""
    use: str = ""
    """Whether the swarm needs this node, and why."""
    is_used: bool = False
    """Whether requests can run through this node."""
    work: str = ""
    """The node's totals, or "" before its first request."""
    problem: str = ""
    """The reason why the node is of no use to its swarm, and the remedy."""
    fallback: str = ""
    """A note that the node computes with the fallback for llama.cpp 1.0, and what that costs its model."""
    phase: str = ""
    """The `home_files.Phase` that `dsd up` would publish for it. A node that takes no orders from `dsd` states none."""
    is_needed: bool = False
    """Whether the model would stop without it."""
    is_sole_relay: bool = False
    pause: str = ""
    """The `Reason` why it is pausing or paused."""

    def lines(self) -> dict[str, str]:
        """Return the texts by their labels in the node's terminal."""
        lines = {"node": self.activity, "problem": self.problem}
        lines |= {"model" if self.is_ready else "waiting": self.model, "this node": self.use}
        return {label: text for label, text in lines.items() if text} | {"served": self.work or "no request yet"}


def node_directories() -> list[Path]:
    """Return the data directories that nodes on this machine have used by default, or under a unit that names its own."""
    state_home = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state")
    of_unit = state_home / "dsd-node", config_file().parents[1] / "dsd-node"  # The second is for systemd before 254.
    return [path for path in (*sorted(data_dirs.default("").glob("node-[0-9]*")), *of_unit) if path.is_dir()]


def running_nodes(data_dir: Path | None = None) -> dict[Path, NodeState]:
    """Return the state of the node that runs in `data_dir`, or else of those in `node_directories`."""
    states = {path: read_json(path / STATE_FILE, NodeState) for path in ([data_dir] if data_dir else node_directories())}
    # A node that is killed leaves its state behind. It holds the same lock as `dsd up` while it runs.
    return {path: state for path, state in states.items() if state and HomeFiles(path).is_running()}


def join_token_of(data_dir: Path, state: NodeState) -> str:
    """Return the `--join` with which a client on this machine enters a running node's swarm. Raises UsageError."""
    saved, node = LastSwarm(data_dir).seeds(()), (Address.parse(state.listen), PeerId(state.peer_id))
    invitation = saved.invitation or founders_invitation(data_dir, saved.secret)
    return JoinToken((node,), saved.swarm, saved.secret, invitation, saved.host).encode()


def are_of_one_swarm(directories: Iterable[Path]) -> bool:
    """Return whether the nodes are all of one private swarm, or all of public ones, which have no id. Raises UsageError."""
    return len({LastSwarm(directory).seeds(()).swarm for directory in directories}) <= 1
