"""Machines lend their memory to other programs."""

import time

from tests.faults.week.household import Violation
from tests.faults.week.pc import PLENTY_KIB
from tests.faults.week.steps.step import step
from tests.faults.week.steps.talking import ANSWER_TOKENS, ask, conversation_on, words

IDLE_MINUTES = "0.05"
SCARCE_KIB = 512


def serving(household):
    return [(pc,) for pc in household.running if household.can_answer]


@step(weight=0.8, choices=serving)
def idle_unload(household, random, pc):
    if not pc.unloads:
        household.run(pc, "up", "--idle-unload", IDLE_MINUTES)
        pc.unloads = True
    household.wait_until(lambda: pc.is_unloaded, f"{pc} to unload")


@step(weight=3, choices=lambda household: [(pc,) for (pc,) in serving(household) if pc.unloads])
def stay_loaded(household, random, pc):
    household.run(pc, "up", "--idle-unload=")
    pc.unloads = False


@step(weight=0.8, choices=serving)
def scarce_memory(household, random, pc):
    """A game takes the memory, and somebody asks meanwhile. The request may be refused, with the cause."""
    if pc.unloads:
        idle_unload(household, random, pc)
    household.happened.is_starved = True
    household.happened.lost_memory.append((time.monotonic(), "no memory"))
    pc.set_free_memory(SCARCE_KIB)
    conversation = conversation_on(household, random, pc, [])
    conversation.messages.append({"role": "user", "content": words(random, 20)})
    error = ask(household, conversation)
    pc.set_free_memory(PLENTY_KIB)
    if error:
        household.counts["requests refused for memory"] += 1
        if "\n" in error or not any(word in error for word in ("memory", "are free", "KV cache")):
            raise Violation(f"a request that finds no memory on {pc} is not told so: {error}")
        conversation.messages.append({"role": "assistant", "content": words(random, ANSWER_TOKENS)})
