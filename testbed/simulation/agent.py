"""A 70B with its true times and sizes, the machines that serve it, and an agent's conversation with it."""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass, replace
from random import Random

from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import DsdError, PromptTooLong
from testbed.simulation.machine import Computer, Machine
from testbed.simulation.model import GIB, LLAMA_70B, MIB
from testbed.simulation.rows import TurnCost
from testbed.simulation.span import LETTERS
from testbed.simulation.world import World

MODEL = replace(LLAMA_70B, num_layers=24, layer_bytes=1633 * MIB, token_bytes=7253, hidden_size=1088)
"""Three layers stand for ten, which saves CPU time in planning. The KV cache is in q8_0. A row is sent uncompressed, and has
the 4,352 bytes of a real one in `rot4`."""
CARD = Computer(
    memory=int(20.4 * GIB), layer_seconds=0.003, row_share=0.0345, gpu="24 GB", link_seconds=0.005,
    download_bytes_per_second=100e6 / 8, load_seconds=25.0, disk_bytes_per_second=500e6,
)  # fmt: skip
"""Three of these hold 100,000 tokens, and each prefills them in 83 s. Two hold the model with about 6,000."""
NEW_PROMPT_TOKENS, ANSWER_TOKENS = 300, 24
HANG_SECONDS = 1800.0
"""No request takes this long: ten minutes of waiting, a download of a stage, and a prefill."""


def add_machine(world: World, name: str, place: complex, *, has_weights: bool, card: Computer = CARD) -> Machine:
    """Add a machine. With `has_weights` it needs no download until `settle` has returned."""
    machine = world.add(name, replace(card, place=place))
    if has_weights:
        machine.stored |= {(MODEL.name, layer) for layer in range(MODEL.num_layers)}
    return machine


async def settle(world: World) -> None:
    """Wait until no layers move, and leave each machine only those that it serves."""
    world.patches.constant("MIN_PIECE_BYTES", 64 << 10)  # Smaller pieces fill a link no better, for five times the CPU time.
    await world.until_served()
    await world.until_calm(90.0)
    for machine in world.machines.values():
        machine.stored = {(MODEL.name, layer) for layer in machine.layers or ()}


@dataclass(frozen=True)
class Turn:
    seconds: float
    errors: list[str]
    """Why each attempt but the one that was answered has failed."""
    is_answered: bool
    cached_again: int
    """The rows of earlier turns that were computed again."""


class Agent:
    """One conversation, which has `tokens` tokens at its first turn. Each turn adds a tool's result and an answer."""

    def __init__(self, world: World, client: SwarmClient, name: str, tokens: int) -> None:
        self.client = client
        self.turns: list[Turn] = []
        self.route: list[Machine] = []
        """The stages that have sent the latest token."""
        self._world, self._random = world, Random(f"{name} {world.seed}")
        self._text = self._random.choices(LETTERS, k=tokens - NEW_PROMPT_TOKENS)

    async def take_turn(self, on_answer: Callable[[], object] | None = None, retry_seconds: float = 0.0) -> Turn:
        """Call `on_answer` at the first token. Repeat a failed request every ten seconds, for up to `retry_seconds`."""
        prompt = self._text + self._random.choices(LETTERS, k=NEW_PROMPT_TOKENS)
        answer = MODEL.answer(prompt, ANSWER_TOKENS)
        cost, began, errors = TurnCost(self._world.rows_of(MODEL), prompt + answer), time.monotonic(), []
        while error := await self._ask(prompt, answer, on_answer):
            errors.append(error)
            if time.monotonic() - began >= retry_seconds:
                break
            await asyncio.sleep(10.0)
        if not error:
            self._text = prompt + answer
        self.turns.append(Turn(math.inf if error else time.monotonic() - began, errors, not error, cost.cached_again))
        return self.turns[-1]

    async def _ask(self, prompt: list[int], expected: list[int], on_answer: Callable[[], object] | None) -> str:
        """Do what a gateway does with a request, and return its error or ""."""
        answer: list[int] = []
        try:
            if len(prompt) + ANSWER_TOKENS > (context := await self.client.context_length()):
                raise PromptTooLong.of(len(prompt), context)
            stream = self.client.stream(prompt, max_new_tokens=ANSWER_TOKENS)
            async with asyncio.timeout(HANG_SECONDS), aclosing(stream) as chunks:
                async for chunk in chunks:
                    self.route = self._world.machines_at(chunk.route)
                    if on_answer and not answer:
                        on_answer()
                    answer += chunk.token_ids
        except DsdError as error:
            return f"{type(error).__name__}: {error}"
        except TimeoutError:
            self._world.report(f"a request hangs after {len(answer)} tokens")
        self._world.require(answer == expected, "an answer is not the model's")
        return ""
