"""`dsd-client remember`: build a draft cache file by letting a model answer its own prompts."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from pathlib import Path

from rich.console import Console

from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.drafters.draft_cache import DraftCaches, DraftCacheSource
from dsd_core.errors import UsageError
from dsd_core.speculation.drafting.cache_file import CacheFileHeader, to_bytes
from dsd_core.speculation.drafting.draft_cache import DraftCache
from dsd_core.speculation.drafting.successors import Successors
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.model.tokenizer import vocabulary_hash

MAX_FILE_CONTEXTS = 40_000
"""Maximum number of contexts in the draft cache file. This many take less than a megabyte."""
CONCURRENT_CHATS = 4
"""Number of conversations generated concurrently."""
QUESTION_TOKENS, ANSWER_TOKENS = 64, 160
"""Token limits of a generated prompt and of its completion."""
MARK = "4d61726b"
"""Placeholder for the user message, at which the rendered chat template is split."""
OPENINGS = ("Question:", "def ", "The ")
"""Prompt prefixes for a model that has no chat template."""


@dataclass(frozen=True, slots=True)
class Opening:
    """The template text before a generated user message, and between that message and the completion."""

    before: str
    after: str


async def remember(config: ClientConfig, out: Path, minutes: float) -> None:
    """Generate text on the swarm for `minutes`, then write the draft cache to `out`. It is also written on Ctrl-C."""
    if not out.parent.is_dir():
        raise UsageError(f"there is no directory {out.parent}", "name a file in one that exists with --out")
    cache = DraftCache(Successors(most=MAX_FILE_CONTEXTS))
    source, until = DraftCacheSource(DraftCaches(lambda: cache)), time.monotonic() + 60 * minutes
    async with SwarmClient(replace(config, drafter=source)) as client:
        target = client.target
        console = Console(stderr=True)
        console.print(f"{target.name} answers its own prompts for {minutes:g} minutes ...", highlight=False)
        try:
            counts = await asyncio.gather(
                *(_self_chat(client, openings(target), until, seed) for seed in range(CONCURRENT_CHATS))
            )
        finally:
            _write(out, cache, target)
    console.print(f"{sum(counts)} tokens yielded {len(cache.successors)} contexts; use them with --drafter recall:{out}")


async def _self_chat(client: SwarmClient, openings: Sequence[Opening], until: float, seed: int) -> int:
    """Generate prompts and completions until the monotonic time `until`, and return the number of tokens.

    Prompts are sampled for variety. Completions are greedy, like most real requests.
    """
    tokens = 0
    while time.monotonic() < until:
        opening = openings[seed % len(openings)]
        sampled = SamplingParams(temperature=1.0, seed=seed)
        question = await _complete(client, opening.before, QUESTION_TOKENS, sampled, until)
        answer = await _complete(client, opening.before + question + opening.after, ANSWER_TOKENS, SamplingParams(), until)
        tokens += len(client.target.encode(question + answer, add_special_tokens=False)) if question + answer else 0
        seed += CONCURRENT_CHATS
    return tokens


async def _complete(client: SwarmClient, prompt: str, max_tokens: int, sampling: SamplingParams, until: float) -> str:
    text = ""
    # Beside a head, verdicts would lack the top tokens from which the draft cache learns.
    async with aclosing(client.stream(prompt, max_new_tokens=max_tokens, sampling=sampling, head_drafts="off")) as chunks:
        async for chunk in chunks:
            text += chunk.text
            if time.monotonic() > until:
                break
    return text


def openings(target: TargetModel) -> Sequence[Opening]:
    """Return the text around a user message in the model's chat template, or plain prefixes if it has no template."""
    if not getattr(target.tokenizer, "chat_template", None):
        return [Opening(text, "") for text in OPENINGS]
    messages = [{"role": "user", "content": MARK}]
    text = str(target.tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True))
    before, _, after = text.partition(MARK)
    return [Opening(before, after)]


def _write(out: Path, cache: DraftCache, target: TargetModel) -> None:
    origin = CacheFileHeader(
        vocabulary_hash(target.tokenizer), target.shape.vocab_size, f"questions that {target.name} asked itself"
    )
    try:
        out.write_bytes(to_bytes(cache.successors, origin))
    except OSError as error:
        raise UsageError(f"{out} cannot be written ({error.strerror})", "name another file with --out") from None
