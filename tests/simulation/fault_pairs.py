"""Every pair of faults in a swarm that has two machines for each span, and what it costs a short request."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import combinations, pairwise, product
from typing import NamedTuple

from dsd_client.swarm.session.lane_link import LaneLink
from dsd_core.errors import DsdError
from dsd_node.sizing import Sizing
from testbed.simulation.machine import Computer
from testbed.simulation.model import MIB, FakeModel
from testbed.simulation.world import World

MAX_SECONDS, MAX_LANES = 45.0, 12
"""The time and the lanes that two faults may cost a short request that they leave a healthy pipeline."""
COMPUTER = Computer(layer_seconds=0.05, row_share=0.25)
PROMPT, TOKENS = list(b"abc"), 4


class Fault(NamedTuple):
    kind: str
    """One of "hangs", "is killed", "is cut off" and "cannot reach"."""
    machine: str
    other: str = ""

    def __str__(self) -> str:
        return f"{self.machine} {self.kind} {self.other}".strip()


def replicas(spans: int) -> list[tuple[str, str]]:
    """Return the names of each span's machines. The second is a little farther away."""
    return [(name, f"{name}2") for name in "abc"[:spans]]


def survivable_pairs(spans: int) -> Iterator[tuple[Fault, Fault]]:
    """Yield the pairs of faults that leave a healthy pipeline."""
    machines = replicas(spans)
    faults = [Fault(kind, name) for kind in ("hangs", "is killed", "is cut off") for names in machines for name in names]
    faults += [Fault("cannot reach", *hop) for neighbours in pairwise(machines) for hop in product(*neighbours)]

    def hits(fault: Fault, route: Sequence[str]) -> bool:
        return fault.machine in route and (not fault.other or fault.other in route)

    for one, other in combinations(faults, 2):
        is_twice = one.machine == other.machine and not (one.other or other.other)
        if not is_twice and any(not (hits(one, route) or hits(other, route)) for route in product(*machines)):
            yield one, other


async def start_replicas(world: World, spans: int, names: Sequence[str] = ()) -> FakeModel:
    """Start the machines, or only those with these `names`, and return their model, of two layers per span."""
    model = FakeModel("sim/replicated", num_layers=2 * spans, layer_bytes=100 * MIB, token_bytes=MIB // 20, end_bytes=MIB)
    for (index, pair), is_far in product(enumerate(replicas(spans)), (False, True)):
        if not names or pair[is_far] in names:
            machine = world.add(pair[is_far], replace(COMPUTER, link_seconds=0.005) if is_far else COMPUTER)
            machine.start(model, layers=f"{2 * index}:{2 * index + 2}", sizing=Sizing(context_length=3000, sessions=2))
            await world.until(lambda machine=machine: machine.served)
    await world.until_served()
    return model


def count_lanes(world: World) -> Counter[str]:
    """Return a counter of the lanes that are opened from now on, by routes such as "a-b2"."""
    lanes, create = Counter[str](), LaneLink.__init__

    def create_and_count(link: LaneLink, *given, **options) -> None:
        create(link, *given, **options)
        lanes["-".join(map(str, world.machines_at(link.route)))] += 1

    world.patches.function(LaneLink, "__init__", create_and_count)
    return lanes


def inflict(world: World, fault: Fault) -> None:
    machine, network = world.machines[fault.machine], world.network
    if fault.kind == "hangs":
        machine.hang()
    elif fault.kind == "is killed":
        machine.kill()
    elif fault.kind == "is cut off":
        network.partition([*network.cut_off, machine])
    else:
        network.break_links([*network.broken_links, (machine, world.machines[fault.other])])


async def repair_all(world: World) -> None:
    world.network.heal()
    for machine in world.machines.values():
        machine.recover() if machine.process else machine.start()
    await world.until(lambda: all(machine.served for machine in world.machines.values()))
    await world.until_served()


async def ask_under(world: World, spans: int, pairs: Sequence[tuple[Fault, Fault]], *, in_answer: bool) -> dict[str, str]:
    """Let a new client ask under each pair of faults, which begin before its request or with its first token.

    Return what went wrong, for each pair that cost too much.
    """
    model, lanes, wrong = await start_replicas(world, spans), count_lanes(world), {}
    for pair in pairs:
        async with world.client(audit=None) as client:
            lanes.clear()
            began, pending, answer, outcome = time.monotonic(), list(pair), [], "a wrong answer"
            while pending and not in_answer:
                inflict(world, pending.pop())
            try:
                async with asyncio.timeout(MAX_SECONDS):
                    async for chunk in client.stream(PROMPT, max_new_tokens=TOKENS):
                        answer += [token.id for token in chunk.tokens]
                        while pending:
                            inflict(world, pending.pop())
            except (DsdError, TimeoutError) as error:
                outcome = repr(error)
            if answer != model.answer(PROMPT, TOKENS) or lanes.total() > MAX_LANES:
                wrong[" and ".join(map(str, pair))] = f"{outcome} after {time.monotonic() - began:.0f} s, on {dict(lanes)}"
        await repair_all(world)
    return wrong
