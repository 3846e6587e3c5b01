"""The mix `absences`: random absences in three homes with a 70B, each of which is cheaper to wait for than to replace.

A household's small model is downloaded and prefilled within seconds, so there the rule would hardly ever wait.
"""

import asyncio
import logging
from collections import Counter
from random import Random

from dsd_engine.model.prefix_archive import BLOCK_TOKENS
from testbed.simulation.absences import REST_SECONDS, WEEK, Absence, Homes, Spare
from testbed.simulation.world import World

log = logging.getLogger("steps")

SPARES: tuple[Spare, ...] = ("free", "replica", "none", "replica")
"""The spare of each seed, in turn."""
TOKENS = 16_000
"""More than two of the homes hold. They take half a minute to prefill."""
MAX_STEPS = 100
"""More would outgrow the context."""
WAITED_SHARE = 0.4
"""The longest absence beside a replica, as a share of a prefill. It leaves a margin for the client's estimate of that."""


async def take_absences(world: World, steps: int, taken: Counter[str]) -> None:
    random, spare = Random(world.seed), SPARES[world.seed % len(SPARES)]
    async with Homes.talking(world, TOKENS, spare) as homes:
        lengths = {kind: (least, most) for kind, (_, least, most) in WEEK.items()} | {"wifi": (2.0, 200.0)}
        if spare == "replica":
            lengths = dict.fromkeys(("blip", "sleep", "wifi"), (2.0, WAITED_SHARE * homes.cold_seconds))
        for number in range(min(steps, MAX_STEPS)):
            kind = random.choice(list(lengths))
            absence = Absence.drawn(random, kind, *lengths[kind])
            stage = homes.agent.route[1] if spare == "replica" else random.choice(homes.agent.route)
            log.info("step %d: %s, at %s", number + 1, absence, stage)
            turns = [await homes.take_turn_in(absence, stage), await homes.agent.take_turn()]
            await asyncio.sleep(REST_SECONDS)
            taken[kind] += 1
            errors, rows = [error for turn in turns for error in turn.errors], sum(turn.cached_again for turn in turns)
            world.require(not homes.moves, f"layers have moved for {stage}'s {absence}")
            world.require(not errors, f"a turn has failed in {stage}'s {absence} {errors}")
            # A stage that has lost its memory in an answer finds the conversation on its disk in whole blocks.
            allowed = BLOCK_TOKENS - 1 if kind == "power cut" and absence.turn_after is None else 0
            world.require(rows <= allowed, f"{rows} cached rows were prefilled again after {stage}'s {absence}")
