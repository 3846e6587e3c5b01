"""`dsd-client remember`: let a model ask and answer itself, and keep what it thought."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console

from dsd_client.client import Client
from dsd_client.recalling import Memories, RecallSource
from dsd_client.target_model import TargetModel
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.drafting.memory_file import Origin, to_bytes
from dsd_core.decoding.drafting.recall import Memory
from dsd_core.decoding.drafting.successors import Successors
from dsd_core.errors import UsageError
from dsd_core.model.tokenizer import vocabulary_hash

CONTEXTS = 40_000
"""The most contexts of a memory that is written. They take less than a megabyte."""
AT_ONCE = 4
"""Talks that are held at once."""
QUESTION_TOKENS, ANSWER_TOKENS = 64, 160
"""The most tokens of a question, and of its answer."""
MARK = "4d61726b"
"""A placeholder for the question while a template is taken apart."""
OPENINGS = ("Question:", "def ", "The ")
"""Beginnings that a model without a chat template is given to go on from."""


@dataclass(frozen=True, slots=True)
class Opening:
    """What stands before a question that the model makes up, and what between it and the answer."""

    before: str
    after: str


async def remember(client_options: Mapping[str, Any], out: Path, minutes: float) -> None:
    """Ask over the swarm for so long, then write `out`. What was learnt until Ctrl-C is kept too."""
    if not out.parent.is_dir():
        raise UsageError(f"there is no directory {out.parent}; name a file in one that exists with --out")
    memory = Memory(Successors(most=CONTEXTS))
    source, until = RecallSource(Memories(lambda: memory)), time.monotonic() + 60 * minutes
    async with Client(**{**client_options, "drafter": source}) as client:
        target = client.target
        console = Console(stderr=True)
        console.print(f"{target.name} asks and answers itself for {minutes:g} minutes ...", highlight=False)
        try:
            said = await asyncio.gather(*(_talk(client, openings(target), until, seed) for seed in range(AT_ONCE)))
        finally:
            _write(out, memory, target)
    console.print(f"{sum(said)} tokens taught {len(memory.successors)} contexts; use them with --drafter recall:{out}")


async def _talk(client: Client, openings: Sequence[Opening], until: float, seed: int) -> int:
    """Questions are drawn, so that they differ; answers are greedy, as most are asked for."""
    tokens = 0
    while time.monotonic() < until:
        opening = openings[seed % len(openings)]
        curious = SamplingParams(temperature=1.0, seed=seed)
        question = await _said(client, opening.before, QUESTION_TOKENS, curious, until)
        answer = await _said(client, opening.before + question + opening.after, ANSWER_TOKENS, SamplingParams(), until)
        tokens += len(client.target.encode(question + answer, add_special_tokens=False)) if question + answer else 0
        seed += AT_ONCE
    return tokens


async def _said(client: Client, prompt: str, most: int, sampling: SamplingParams, until: float) -> str:
    text = ""
    async with aclosing(client.stream(prompt, max_new_tokens=most, sampling=sampling)) as chunks:
        async for chunk in chunks:
            text += chunk.text
            if time.monotonic() > until:
                break
    return text


def openings(target: TargetModel) -> Sequence[Opening]:
    """By the model's chat template, where it has one."""
    if not getattr(target.tokenizer, "chat_template", None):
        return [Opening(text, "") for text in OPENINGS]
    asked = [{"role": "user", "content": MARK}]
    text = str(target.tokenizer.apply_chat_template(asked, tokenize=False, add_generation_prompt=True))
    before, _, after = text.partition(MARK)
    return [Opening(before, after)]


def _write(out: Path, memory: Memory, target: TargetModel) -> None:
    origin = Origin(vocabulary_hash(target.tokenizer), target.shape.vocab_size, f"questions that {target.name} asked itself")
    try:
        out.write_bytes(to_bytes(memory.successors, origin))
    except OSError as error:
        raise UsageError(f"{out} cannot be written ({error.strerror}); name another file with --out") from None
