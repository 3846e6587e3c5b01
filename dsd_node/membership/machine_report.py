"""Keeps a node's peer record up to date with its machine's name, hardware, download progress, problem and work done."""

import asyncio
import math
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace

from dsd_core.local_state.totals import HOUR_SECONDS
from dsd_core.membership.record import MachineInfo
from dsd_core.membership.resources import Resources
from dsd_node.membership.gossip import Gossiper
from dsd_node.metrics import Metrics
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus

ROUNDS_PER_MEMBER = 0.25
"""Gossip rounds between two updates, per member of the swarm, since each update travels to every member."""
MIN_ROUNDS = 2.0
WORK_ROUNDS_PER_MEMBER = 1.0
"""The interval for publishing the work done, which changes all the time. A large swarm renews its records that often anyway."""


class MachineReport:
    """Describes this machine to its swarm. Keep `run` going while the node is a member."""

    def __init__(
        self, config: NodeConfig, status: NodeStatus, gossiper: Gossiper, *, is_private: bool, metrics: Metrics
    ) -> None:
        status.work = metrics.work
        self._round_seconds = config.round_seconds
        self._is_private = is_private
        self._status = status
        self._gossiper = gossiper
        self._counted_at = -math.inf
        self._machine = MachineInfo(published_name(config.name, is_private=is_private))
        self.link_problem: Callable[[], str] = lambda: ""

    def use(self, gpus: Sequence[str], memory_bytes: int, layout: str = "") -> None:
        """Report these GPUs, this memory budget, and where the parts of the loaded span lie, from now on."""
        self._machine = replace(self._machine, gpu=describe_gpus(gpus), memory_bytes=memory_bytes, layout=layout)
        self.publish()

    def offer(self, resources: Resources | None) -> None:
        """State what the node would give to another model, from the next record on. A volunteer keeps that to itself."""
        self._machine = replace(self._machine, resources=resources if self._is_private else None)

    def pair(self, second_model: str, voucher: bytes) -> None:
        """Name the model of this machine's second node from the next record on, or else show that this node is that one."""
        self._machine = replace(self._machine, second_model=second_model, voucher=voucher)

    async def run(self) -> None:
        """Publish changes of the node's progress, problem and work until cancelled."""
        while True:
            self._count_work(asyncio.get_running_loop().time() / self._round_seconds)
            self.publish()
            await asyncio.sleep(self._round_seconds * max(MIN_ROUNDS, ROUNDS_PER_MEMBER * len(self._gossiper.records)))

    def _count_work(self, now: float) -> None:
        """Time and traffic never stand still, so an idle node renews its totals only once an hour."""
        totals, stated = self._status.totals(), self._machine
        is_due = now - self._counted_at >= WORK_ROUNDS_PER_MEMBER * len(self._gossiper.records)
        has_worked = totals.served_requests > 0 and totals.computed_tokens != stated.computed_tokens
        if is_due and (has_worked or totals.served_seconds // HOUR_SECONDS != stated.served_seconds // HOUR_SECONDS):
            self._machine, self._counted_at = replace(stated, **asdict(totals)), now

    def publish(self) -> None:
        loaded, total = self._status.progress
        problem = self._status.stated_problem
        machine = replace(self._machine, link_problem=self.link_problem())
        self._gossiper.describe(replace(machine, loaded_bytes=loaded, bytes_to_load=total, problem=problem))


def published_name(name: str | None, *, is_private: bool) -> str:
    """Return the given name, or else the host name for a private swarm. Host names often hold their owner's name."""
    if name is not None:
        return name
    return socket.gethostname().partition(".")[0] if is_private else ""


def describe_gpus(gpus: Sequence[str]) -> str:
    """Join the names of GPUs, as in "2 x RTX 3090, RTX 4060". The vendor's prefix is dropped, so that several fit a record."""
    counts = Counter(gpu.removeprefix("NVIDIA ").removeprefix("GeForce ") for gpu in gpus)
    return ", ".join(gpu if count == 1 else f"{count} x {gpu}" for gpu, count in counts.items())
