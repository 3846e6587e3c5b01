"""llama-server with RPC as the agents' server, and the search for its best draft length.

A draft length is fixed at the start, and a first prefill over RPC takes minutes. So a server without RPC prefills the
conversations once and saves its slots, and every timed server restores them. A saved slot lacks a hybrid's
checkpoints, so a hybrid is prefilled by every server.
"""

import asyncio
import hashlib
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, median

import numpy as np

from benchmarks.devices.agent_models import ACCEPTANCE, TARGET_CONTEXT, TARGET_LAYERS
from benchmarks.devices.agent_runs import Contender, Work
from benchmarks.devices.agent_servers import Bed, Server
from benchmarks.devices.coding_agent import HTTP_PORT, Agent, Titles, request
from benchmarks.devices.machines import Machines
from benchmarks.llama_rpc import REJECTION_SAMPLING, rpc_option, rpc_server, tensor_split
from dsd_core.address import Address
from testbed.emulation.internet import Uplink
from testbed.processes import ENDS_WITH_PARENT

RPC_PORT = 50052
PROBE = Work(turns=1, result_tokens=0, answer_tokens=48)
"""The least work that is enough to time a round of drafts, and to warm a server up."""
SPARE_TOKENS = 8192
"""A slot's context beyond the filled depth, for the timed turns."""


@dataclass(frozen=True, slots=True)
class LlamaServer:
    """Starts servers with a slot for each of `agents` agents at about `depth` tokens.

    On a bed with cards, they have the cards' type of KV cache, but no limit of memory, and a further slot for titles.
    """

    programs: Path
    bed: Bed
    machines: Machines
    agents: int
    depth: int
    uses_head: bool = False
    """Whether the drafts come from the target's MTP head instead of the drafter."""
    drafts: int = 0
    """The draft length, of which 0 means no drafts."""

    async def at_its_best(self, draft_lengths: Sequence[int]) -> "LlamaServer":
        """Return the setting with the fastest of the draft lengths.

        A hybrid drafts with its head, unless the drafter is faster at the head's best length.
        """
        is_hybrid, first = self.bed.models.is_hybrid, min(draft_lengths, key=self._predicted_tpot_ms)
        if not is_hybrid:
            await self._save_slots()
        best = replace(self, uses_head=is_hybrid)
        drafts = await best_length(draft_lengths, first, best._probed_tpot_ms)
        if is_hybrid and drafts and await self._probed_tpot_ms(drafts) < await best._probed_tpot_ms(drafts):
            best, drafts = self, await best_length(draft_lengths, drafts, self._probed_tpot_ms)
        return replace(best, drafts=drafts)

    @asynccontextmanager
    async def warm(self) -> AsyncIterator[Contender]:
        """Yield a server that has cached the conversations, and has answered once."""
        async with self._restored() as contender:
            await contender.run(PROBE)
            yield contender

    def _predicted_tpot_ms(self, drafts: int) -> float:
        profile, target = self.bed.profile, self.bed.profile.target
        step_ms = profile.head_step_ms if self.bed.models.is_hybrid else profile.drafter[1]
        pass_ms = float(np.interp(self.agents * (drafts + 1), list(target), list(target.values())))
        return (pass_ms + drafts * step_ms) / _tokens_per_round(drafts)

    async def _probed_tpot_ms(self, drafts: int) -> float:
        """Time the rounds, and expect the mean acceptance. A short answer's own TPOT would be mostly luck."""
        async with replace(self, drafts=drafts).warm() as contender:
            turns = (await contender.run(PROBE)).turns
        rounds_ms = [gap for turn in turns for gap in sorted(turn.gaps_ms)[turn.accepted_drafts :]]
        # A hybrid's drafter has every round with a rejection computed twice, which a median may hide.
        tpot_ms = (fmean if self.bed.models.is_hybrid else median)(rounds_ms) / _tokens_per_round(drafts)
        print(f"{contender.name}: expected TPOT {tpot_ms:.1f} ms", file=sys.stderr)
        return tpot_ms

    async def _save_slots(self) -> None:
        agents = self._new_agents()
        if all(self._slot_file(agent).exists() for agent in agents):
            return
        async with replace(self, drafts=1)._started() as server:
            await Contender("llama-server", server, agents).fill()
            for agent in agents:
                unfinished = self._slot_file(agent).with_suffix(".part")
                await asyncio.to_thread(_slot_action, server, agent, "save", unfinished)
                unfinished.replace(self._slot_file(agent))

    @asynccontextmanager
    async def _restored(self) -> AsyncIterator[Contender]:
        """Load the model and the slots over perfect links. The user's GPU comes last, so that no logits cross a link."""
        agents, addresses = self._new_agents(), list[Address]()
        users, *others = self.machines.all
        self.machines.internet.set_uplinks(Uplink())
        async with AsyncExitStack() as stack:
            for machine in reversed(others):
                address = Address(machine.host.ip, RPC_PORT)
                await stack.enter_async_context(rpc_server(self.programs, address, 1, machine.launcher, machine.new_socket))
                addresses.append(address)
            split = *rpc_option(addresses), "-ngl", "99", "--tensor-split", tensor_split(TARGET_LAYERS, self.bed.count)
            server = await stack.enter_async_context(self._started(split, users.with_local_gpu()))
            contender = Contender(self._name, server, agents, titles=Titles(id_slot=self.agents) if self.bed.cards else None)
            if self.bed.models.is_hybrid:
                await contender.fill()
            else:
                for agent in agents:
                    await asyncio.to_thread(_slot_action, server, agent, "restore", self._slot_file(agent))
            self.machines.internet.set_uplinks(self.bed.uplink)
            yield contender

    @property
    def _name(self) -> str:
        source = "head" if self.uses_head else "drafter"
        return f"RPC, {source}, k = {self.drafts}" if self.drafts else "RPC, plain"

    @asynccontextmanager
    async def _started(self, split: Sequence[str] = (), launcher: Sequence[str] = ()) -> AsyncIterator[Server]:
        models, cards = self.bed.models, self.bed.cards
        slots = self.agents + bool(cards)
        context = slots * min(TARGET_CONTEXT, int(1.2 * self.depth) + SPARE_TOKENS)
        command = [
            self.programs / "llama-server", "-m", models.target, "-fit", "off", "-fa", "on", "-t", 1, "-c", context,
            "-np", slots, "--port", HTTP_PORT, "--slot-save-path", models.target.parent, "--cache-ram", 0, *split,
        ]  # fmt: skip
        if cards:
            command += ["-ctk", cards.kv_cache_type, "-ctv", cards.kv_cache_type]
        if self.drafts:
            drafter = "draft-simple", "-md", models.drafter, "-ngld", 0, "-devd", "none"
            source = ["draft-mtp"] if self.uses_head else drafter
            command += ["--spec-type", *source, "--spec-draft-n-max", self.drafts, *REJECTION_SAMPLING]
        # It does not end with its stdin.
        whole = *launcher, *ENDS_WITH_PARENT, *map(str, command)
        async with self.machines.all[0].run("llama-server", *whole) as program:
            try:
                server = Server(self.machines, program)
                await asyncio.to_thread(server.wait_until_serving, "/health")
                yield server
            finally:
                with suppress(ProcessLookupError):
                    program.process.kill()
                await program.process.wait()

    def _new_agents(self) -> list[Agent]:
        sampling = self.bed.profile.sampling
        return [Agent(number, self.depth, self.agents, sampling, id_slot=number) for number in range(self.agents)]

    def _slot_file(self, agent: Agent) -> Path:
        """A slot's state does not depend on the target's width, so all profiles share the file."""
        key = json.dumps([agent.messages, self.agents, (self.programs / "llama-server").stat().st_mtime])
        return self.bed.models.target.with_name(f"slot-{hashlib.sha256(key.encode()).hexdigest()[:16]}.bin")


async def best_length(lengths: Sequence[int], first: int, tpot_of: Callable[[int], Awaitable[float]]) -> int:
    """Go from `first` to a draft length whose neighbours are slower.

    0 counts as a neighbour of 2 as well, since the drafter's fixed cost can make 1 slower than both.
    """
    ordered, best, tpots = sorted(lengths), first, dict[int, float]()
    while len(ordered) > 1:
        index = ordered.index(best)
        near = [length for place, length in enumerate(ordered) if abs(place - index) <= 1 or {length, best} == {0, 2}]
        if tpots.keys() >= set(near):
            break
        tpots |= {length: await tpot_of(length) for length in near if length not in tpots}
        best = min(tpots, key=tpots.__getitem__)
    return best


def _tokens_per_round(drafts: int) -> float:
    return (1 - ACCEPTANCE ** (drafts + 1)) / (1 - ACCEPTANCE)


def _slot_action(server: Server, agent: Agent, action: str, file: Path) -> None:
    with request(server.machine, "POST", f"/slots/{agent.number}?action={action}", json.dumps({"filename": file.name})):
        pass
