"""Real nodes and clients on the virtual clock of testbed/simulation, for the benchmarks of placement."""

import asyncio
import time
from dataclasses import dataclass
from functools import cached_property

from dsd_core.errors import DsdError
from dsd_core.planning.memory.model_parts import Ends, LayerParts, ModelParts, ModelSize
from dsd_core.planning.partition.outlook import SLOWDOWN_ROUNDS
from dsd_core.planning.partition.own_speed import MIN_SAMPLES
from dsd_core.planning.partition.rebalancing import IDLE_ROUNDS
from dsd_node.sizing import DEFAULT_SIZING
from testbed.placement.best_split import ROW_BYTES, Host, true_seconds
from testbed.simulation.machine import Computer, Machine
from testbed.simulation.model import FakeModel
from testbed.simulation.world import World

MB = 10**6
NEW_TOKENS, PAUSE_SECONDS = 4, 0.5
TIMED_SECONDS = 1.5 * MIN_SAMPLES
"""Long enough for requests to time a pipeline."""
QUIET_SECONDS, MAX_SETTLE_SECONDS = SLOWDOWN_ROUNDS + IDLE_ROUNDS, 7200.0
"""A swarm has settled once no layer has moved for the first of these."""


@dataclass(frozen=True, kw_only=True)
class SizedModel(FakeModel):
    size: ModelSize
    """In MB, with the KV cache of the shortest context."""

    @cached_property
    def parts(self) -> ModelParts:
        cache, ends = DEFAULT_SIZING.least_context * self.token_bytes, self.size.ends
        layers = tuple(LayerParts(MB * layer - cache, token_bytes=self.token_bytes) for layer in self.size.layers)
        return ModelParts(layers, Ends(MB * ends.first, MB * ends.last, MB * ends.shared), common_bytes=MB * self.size.buffers)


class VirtualSwarm:
    """The machines of one model whose `size` is in MB. Without `token_bytes`, every span has the whole context."""

    def __init__(self, world: World, size: ModelSize, token_bytes: int = 0) -> None:
        self.world = world
        self.hosts: dict[str, Host] = {}
        self.request_seconds: list[float] = []
        self.failures: list[str] = []
        self._joined_at = 0.0
        self._model = SizedModel(
            "sim/sized",
            num_layers=len(size.layers),
            layer_bytes=MB * min(size.layers),
            token_bytes=token_bytes or 1,
            end_bytes=MB * size.ends.last,
            hidden_size=ROW_BYTES // 4,
            max_positions=131_072 if token_bytes else DEFAULT_SIZING.least_context,
            size=size,
        )

    def join(self, host: Host) -> Machine:
        computer = Computer(
            MB * host.memory + MB // 2,  # A node keeps some KV cache beyond its context.
            host.speed.layer_seconds,
            speed_test_error=host.estimate_error,
            gpu=host.gpu,
            place=host.place,
            link_seconds=host.link_seconds,
            uplink_bytes_per_second=ROW_BYTES / host.row_seconds,
        )
        self.hosts[host.name], self._joined_at = host, time.monotonic()
        machine = self.world.add(host.name, computer)
        machine.start(self._model)
        return machine

    async def use(self, seconds: float, user: int = 0) -> None:
        """Keep asking from the founder's machine, once the model is served."""
        await self.world.until_served()
        until, prompt = time.monotonic() + seconds, list(f"{user} asks".encode())
        async with self.world.client(on=self.world.founder) as client:
            while (began := time.monotonic()) < until:
                try:
                    result = await client.generate(prompt, max_new_tokens=NEW_TOKENS)
                except DsdError as error:
                    self.failures.append(str(error))
                else:
                    assert list(result.token_ids) == self._model.answer(prompt, NEW_TOKENS)
                self.request_seconds.append(time.monotonic() - began)
                await asyncio.sleep(PAUSE_SECONDS)

    async def settle(self, users: int = 1) -> None:
        """Let requests time the pipelines, and then rest until no more layers move."""
        await self.world.until_calm(10.0)
        await asyncio.gather(*(self.use(TIMED_SECONDS, user) for user in range(users)))
        await self.world.until_calm(QUIET_SECONDS, MAX_SETTLE_SECONDS)

    @property
    def fastest(self) -> dict[str, range]:
        return min(self.world.pipelines(), key=lambda stages: true_seconds(self.hosts, stages))

    @property
    def token_seconds(self) -> float:
        return true_seconds(self.hosts, self.fastest)

    @property
    def moves(self) -> list[int]:
        return [machine.moves for machine in self.world.machines.values()]

    @property
    def settled_seconds(self) -> float:
        """The time from the last machine's start to the last load."""
        return max(load.at for machine in self.world.machines.values() for load in machine.loads) - self._joined_at
