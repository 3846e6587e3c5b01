"""Timed requests on emulated devices, and what the devices computed for them."""

import random
import string
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Unpack

from benchmarks.devices.device_time import PassLog, Piece
from dsd_client.client import Client
from dsd_client.conversation_options import ConversationOptions
from dsd_client.results import Result
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.errors import DsdError

GREEDY = SamplingParams(temperature=0.0, seed=0)
PREFIX_TOKENS = 4
"""The thin tokenizer starts a text with BOS and the three bytes of a word boundary. Then each letter is a token."""


@dataclass(frozen=True, slots=True)
class Request:
    """A finished request, with the pieces of passes that started before its first token and after it."""

    result: Result
    prefill: Sequence[Piece]
    decode: Sequence[Piece]

    @property
    def tpot_ms(self) -> float:
        return tpot_ms(self.result)


def tpot_ms(result: Result) -> float:
    stats = result.stats
    return 1000 * (stats.seconds - stats.seconds_to_first_token) / max(1, stats.new_tokens - 1)


async def timed_request(
    client: Client, log: PassLog, prompt: str | Sequence[int], tokens: int, **options: Unpack[ConversationOptions]
) -> Request:
    """Generate greedily. Raises DsdError if the stages ran at the CPU's own speed."""
    started = time.monotonic()
    options["sampling"] = GREEDY
    result = await client.generate(prompt, max_new_tokens=tokens, **options)
    pieces, first_token_at = log.take(started), started + result.stats.seconds_to_first_token
    require_emulation(pieces)
    prefill = [piece for piece in pieces if piece.started < first_token_at]
    return Request(result, prefill, [piece for piece in pieces if piece.started >= first_token_at])


def require_emulation(pieces: Sequence[Piece]) -> None:
    """Raise DsdError unless a stage computed on an emulated device."""
    if not any(piece.is_stage for piece in pieces):
        raise DsdError("no pass was stretched to a device's time; use a llama.cpp that is built as shared libraries")


def passes(pieces: Sequence[Piece], *, of_stages: bool = True) -> list[Piece]:
    """Return the first piece of each pass of the stages, or else of the drafter."""
    return [piece for piece in pieces if piece.begins_pass and piece.is_stage == of_stages]


def overrun(pieces: Sequence[Piece]) -> float:
    """Return by what share the passes took longer than on their devices, because the CPU had not finished."""
    late = sum(max(0.0, piece.cpu_seconds - piece.device_seconds) for piece in pieces)
    return late / (sum(piece.device_seconds for piece in pieces) or 1.0)


def random_prompt(seed: int, tokens: int) -> str:
    """Return a text that the thin models read as `tokens` tokens."""
    return "".join(random.Random(seed).choices(string.ascii_letters, k=max(1, tokens - PREFIX_TOKENS)))
