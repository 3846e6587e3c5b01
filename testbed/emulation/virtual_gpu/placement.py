"""Reports where a swarm on virtual GPUs has put its weights, and the context that it offers."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

import httpx

from dsd_core.planning.partition.flow import Connections
from testbed.emulation.virtual_gpu.swarm import POLL_SECONDS, START_SECONDS, Member


@dataclass(frozen=True, slots=True)
class Placement:
    layouts: Sequence[str]
    """Each stage's `MemoryLayout.describe`."""
    context: int

    @property
    def tier(self) -> str:
        """The slowest memory that has weights."""
        text = " ".join(self.layouts)
        return "CPU" if "on cpu" in text else "RAM" if "in host memory" in text else "GPU"

    def __str__(self) -> str:
        return f"{self.tier}, {self.context // 1000}k"


async def placement_of(members: Sequence[Member]) -> Placement:
    """Wait until all machines serve, and each is a stage of some pipeline."""
    async with asyncio.timeout(START_SECONDS), httpx.AsyncClient(timeout=START_SECONDS, trust_env=False) as http:
        while True:
            swarm = (await http.get(f"{members[0].url}/v1/dsd/swarm")).json()
            spans = [range(*peer["layers"]) for peer in swarm["peers"] if peer["layout"] and not peer["next_layers"]]
            connections = Connections(len(swarm["coverage"]), spans)
            if swarm["context_length"] and sum(span in connections for span in spans) == len(members):
                return Placement([peer["layout"] for peer in swarm["peers"] if not peer["is_spare"]], swarm["context_length"])
            await asyncio.sleep(POLL_SECONDS)
