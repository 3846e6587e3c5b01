"""llama.cpp's RPC on emulated machines of its own, whose links DSD's idle nodes would otherwise measure and use."""

import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import geometric_mean
from time import monotonic
from typing import Any

from benchmarks.baselines.llama_rpc import RpcAnswer, RpcClient, RpcDrafts, rpc_server
from benchmarks.devices.machines import Machines, emulated_machines
from benchmarks.devices.requests import require_emulation
from dsd_core.address import Address
from testbed.emulation.device_time import Gpus
from testbed.emulation.internet import Uplink

PORT = 50052


class Rpc:
    """Running servers. The client is on the user's machine, whose GPU has the last layers, so that no logits cross a link."""

    def __init__(self, programs: Path, model: str, machines: Machines, uplink: Uplink) -> None:
        self._machines = machines
        self._uplink = uplink
        users, *others = machines.all
        self._servers = [Address(machine.host.ip, PORT) for machine in others]
        self._client = RpcClient(programs, model, len(machines.all), launcher=[*users.launcher, *users.with_local_gpu()])

    async def ask(self, prompt: str, tokens: int, **settings: Any) -> RpcAnswer:
        """Like `RpcClient.generate`. The model loads over perfect links."""
        started = monotonic()
        self._machines.internet.set_uplinks(Uplink())
        answer = await self._client.generate(self._servers, self._slow_links, prompt, tokens, **settings)
        require_emulation(self._machines.log.since(started))
        return answer

    async def _slow_links(self) -> None:
        self._machines.internet.set_uplinks(self._uplink)


class DraftContest:
    """The search for RPC's best drafts. All candidates answer the first prompt, and the best `finalists` the others."""

    def __init__(self, rpc: Rpc, drafter: Path, candidates: Sequence[RpcDrafts], finalists: int) -> None:
        self._rpc = rpc
        self._drafter = drafter
        self._finalists = finalists
        self._tpots_ms: dict[RpcDrafts, list[float]] = {drafts: [] for drafts in candidates}

    async def run(self, prompt: str, tokens: int) -> None:
        for drafts, tpots in self._tpots_ms.items():
            tpots.append(1000 * (await self._rpc.ask(prompt, tokens, drafter=self._drafter, drafts=drafts)).tpot_seconds)
            print(f"RPC with {drafts}: {tpots[-1]:.1f} ms", file=sys.stderr)
        self._tpots_ms = dict(sorted(self._tpots_ms.items(), key=lambda item: geometric_mean(item[1]))[: self._finalists])

    @property
    def best(self) -> tuple[RpcDrafts, list[float]]:
        """The best drafts, and their TPOT of each prompt in ms."""
        return next(iter(self._tpots_ms.items()))


@asynccontextmanager
async def rpc_machines(programs: Path, model: str, gpus: Gpus, count: int, uplink: Uplink) -> AsyncIterator[Rpc]:
    """Create `count` machines, and start a server on each but the user's."""
    async with AsyncExitStack() as stack:
        machines = stack.enter_context(emulated_machines(gpus, count, uplink))
        for machine in machines.all[1:]:
            address = Address(machine.host.ip, PORT)
            await stack.enter_async_context(rpc_server(programs, address, 1, machine.launcher, machine.new_socket))
        yield Rpc(programs, model, machines, uplink)
