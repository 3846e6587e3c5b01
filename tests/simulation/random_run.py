"""One seed's run: a random household, random steps, and at the end a swarm that must recover and stay calm."""

import asyncio
import logging
import time
import traceback
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from random import Random

from dsd_core.planning.absence import MAX_ABSENCE_SECONDS
from dsd_core.system.tasks import in_background
from testbed.simulation.world import Violation, World, simulate
from tests.simulation.absence_mix import take_absences
from tests.simulation.continuity import forbid_needless_stages
from tests.simulation.household import Household
from tests.simulation.invariants import Invariants
from tests.simulation.pace import Pace
from tests.simulation.steps import WEIGHTS, Step, chat, repair, tick, wait
from tests.simulation.users import User

log = logging.getLogger("steps")

PAUSES = (0.0, 0.01, 0.05, 0.2, 0.5, 1.5)
"""The virtual seconds after a step."""
STEPS_PER_MIX = 100
"""After this many steps, another half of the kinds is left out. With all at once, faults would hide the slower bugs."""
CALM_SECONDS = 60.0
ABSENCE = "absence"
"""The kind of step that needs a swarm of its own, and so mixes with no other."""
WHOLE_MODELS = "whole models"
"""No step, but a swarm in which every machine holds the whole model, and so decodes ahead."""
MIXES = {
    "switches": ("switch_in_answer",),
    "preemption": ("crowd_out",),
    "caching": ("next_turn",),
    "revoked_nodes": ("revoke_stage",),
    "revoked_guests": ("intrude",),
    "speed": ("fault_in_answer", "fall_back_in_answer"),
    "late_inputs": ("fault_with_late_inputs",),
    "decoding_ahead": (WHOLE_MODELS, "fault_in_answer", "next_turn", "chat", "cancel"),
    "absences": (ABSENCE,),
}
"""Kinds of step that test one promise within a few steps. Among all kinds, its case would be rare."""
QUICK_SEEDS, QUICK_STEPS = range(2, 4), 6
"""The runs in which a mix must notice that its promise is broken."""


@dataclass
class Outcome:
    steps: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    trace: str = ""
    """The hash of all messages and their times."""
    violation: str = ""


def run_seed(seed: int, steps: int, kinds: Collection[str] = ()) -> Outcome:
    """Take `steps` steps, only of these `kinds` if any are given. A shorter run takes the first steps of a longer one.

    With `kinds`, the swarm is private, since the steps that switch and revoke need invitations.
    """
    outcome = Outcome()

    async def in_household(world: World) -> None:
        world.links_workers = True
        home = Household(world, Random(seed), is_private=bool(kinds), has_whole_models=WHOLE_MODELS in kinds)
        outcome.counts, home.pace = home.counts, Pace(home)
        invariants = Invariants(home)
        await home.start()
        home.users += [
            User(home, "owner", home.machines, drafter="recall" if WHOLE_MODELS in kinds else "ngram"),
            User(home, "guest", home.machines, drafter="none", keep=False),
            User(home, "wary", home.machines[: max(2, len(home.machines) - 1)], drafter="none"),
        ]
        async with in_background(invariants.watch()):
            if not kinds:
                await home.pace.check(home.users[0])
            for number in range(steps):
                if number % STEPS_PER_MIX == 0:
                    mix = _choose_mix(home.random, kinds)
                outcome.steps[await _take_step(home, mix, number)] += 1
                invariants.check()
                await invariants.check_books()
                await asyncio.sleep(home.random.choice(PAUSES))
            await _recover(home, invariants)
            if not kinds:
                await _check_final_pace(home)
        home.counts["passes with late inputs"] = world.late_passes
        home.counts["moves"] = sum(machine.moves for machine in home.machines)
        home.counts["unloads"] = sum(event["event"] == "unloaded" for machine in home.machines for event in machine.events)

    async def scenario(world: World) -> None:
        await (take_absences(world, steps, outcome.steps) if ABSENCE in kinds else in_household(world))
        outcome.trace = world.network.trace.hexdigest()[:16]

    try:
        simulate(scenario, seed)
    except Violation as violation:
        outcome.violation = str(violation)
    except Exception:  # A long run goes on with its other seeds.
        outcome.violation = traceback.format_exc()
    return outcome


def _choose_mix(random: Random, kinds: Collection[str]) -> dict[Step, float]:
    if kinds:
        return {step: 1.0 for step in WEIGHTS if step.__name__ in kinds or step in (repair, tick)}
    return {step: weight for step, weight in WEIGHTS.items() if random.random() < 0.5 or step in (chat, repair, tick, wait)}


async def _take_step(home: Household, mix: dict[Step, float], number: int) -> str:
    random = home.random
    while True:
        [step] = random.choices(list(mix), list(mix.values()))
        if (affected := await step(home, random.choice(home.users), random.choice(home.machines))) is not None:
            log.info("step %d: %s %s", number + 1, step.__name__, affected)
            return step.__name__


async def _check_final_pace(home: Household) -> None:
    """Time the owner's request at the machines' first speeds."""
    if any(machine.slowdown != 1.0 for machine in home.machines):
        for machine in home.machines:
            machine.slowdown = 1.0
        home.changes += 1
    await home.pace.check(home.users[0])


async def _recover(home: Household, invariants: Invariants) -> None:
    """Undo all faults. The layers must then come to rest, and serve the whole advertised context."""
    world, owner, deadline = home.world, home.users[0], time.monotonic() + 3600.0
    log.info("repairing all machines")
    while home.healthy != home.machines or any(user.tasks for user in home.users):
        world.require(time.monotonic() < deadline, "requests or machines that were to leave still run after an hour")
        for user in home.users:
            if user.conversation and not any(each.requests for each in home.users):
                user.conversation.put_nowait(False)
        for machine in home.machines:
            await repair(home, owner, machine)
        await asyncio.sleep(1.0)
    await world.until_served()
    await world.until_calm(CALM_SECONDS)
    if not home.is_private:
        forbid_needless_stages(world)
    await invariants.check_books()
    answers = home.counts["whole answers"]
    await owner.tasks.start(owner.ask(1.0, 2))
    if owner.has_lost_context:  # Its client advertises the earlier context for a while, in case the layers move back.
        world.skip(MAX_ABSENCE_SECONDS)
        home.skipped_at, home.changes = time.monotonic(), home.changes + 1
        await asyncio.sleep(CALM_SECONDS)
        await owner.tasks.start(owner.ask(1.0, 2))
    world.require(home.counts["whole answers"] > answers, "the repaired swarm does not answer")
