"""Compare schema-constrained with unconstrained decoding. Tokens that a schema forces are drafts that always match.

    python -m benchmarks structured [--model NAME] [--stages N] [--delay MS] [--repeats N] [--schemas NAME ...]

Constrained and unconstrained requests alternate, with the same prompt and length. Both stop where the unconstrained one
starts to repeat itself, because loops are trivial to draft. Each pair uses a fresh client. Results are medians.
"""

import argparse
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.drafts.record import chat_prompt
from benchmarks.emulation.linked_swarm import LinkedSwarm, linked_swarm
from benchmarks.emulation.verdicts import repeats
from dsd_client.client import Client
from dsd_client.results import Stats
from dsd_core.decoding.ids import TokenId

MAX_TOKENS = 200


def _record(**fields: Any) -> dict[str, Any]:
    return {"type": "object", "properties": fields, "required": list(fields), "additionalProperties": False}


TEXT, NUMBER = {"type": "string", "maxLength": 40}, {"type": "number", "minimum": 0, "maximum": 9999}
LINE = _record(description=TEXT, quantity={"type": "integer", "minimum": 1, "maximum": 99}, price=NUMBER)
SCHEMAS: Mapping[str, tuple[str, Any]] = {
    "person": (
        "Mia Smith is 12 years old and lives in Paris. Who is she?",
        _record(name=TEXT, age={"type": "integer", "minimum": 0, "maximum": 150}, city=TEXT),
    ),
    "weather call": (
        "Ask for the weather in Paris.",
        _record(name={"const": "get_weather"}, arguments=_record(city=TEXT, unit={"enum": ["celsius", "fahrenheit"]})),
    ),
    "steps and answer": (
        "Mia has 12 shells and finds 7 more. How many has she?",
        _record(steps={"type": "array", "items": _record(explanation=TEXT, output=TEXT), "maxItems": 2}, answer=NUMBER),
    ),
    "invoice": (
        "Write an invoice for two lamps and a table.",
        _record(customer=TEXT, lines={"type": "array", "items": LINE, "minItems": 1, "maxItems": 2}, total=NUMBER),
    ),
    "classification": (
        "I love this lamp! What does the writer feel?",
        _record(sentiment={"enum": ["positive", "negative", "neutral"]}, is_a_question={"type": "boolean"}),
    ),
}


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="smollm2", help="target model")
    parser.add_argument("--stages", type=int, default=2, metavar="N", help="pipeline stages")
    parser.add_argument("--delay", type=float, default=10.0, metavar="MS", help="emulated one-way link delay")
    parser.add_argument("--repeats", type=int, default=5, metavar="N", help="runs per measurement")
    parser.add_argument("--schemas", nargs="+", choices=SCHEMAS, default=list(SCHEMAS), metavar="NAME", help="schemas to test")
    given = parser.parse_args(arguments)
    title = f"{given.model}, {given.stages} stages, {given.delay:g} ms apart"
    table = Table("schema", "tokens", "tokens/s", "no schema", "ratio", "frames/token", "no schema", "ratio", title=title)
    async with linked_swarm(given.stages, model=given.model) as linked:
        await linked.links.set_delay(given.delay / 1e3)
        for name in given.schemas:
            tokens = await _tokens_until_it_repeats(linked, given.model, SCHEMAS[name][0])
            taken = [await _interleaved(linked, given.model, *SCHEMAS[name], tokens) for _ in range(given.repeats)]
            table.add_row(name, *_row(taken))
    Console(width=120).print(table)


async def _tokens_until_it_repeats(linked: LinkedSwarm, model: str, question: str) -> int:
    """Return the length at which the unconstrained completion starts to repeat itself."""
    async with Client(linked.swarm.joins, model) as client:
        answer = await client.generate(chat_prompt(client.target, question), max_new_tokens=MAX_TOKENS)
    tokens = [TokenId(token.id) for token in answer.tokens]
    return next((count for count in range(len(tokens)) if repeats(tokens[:count])), MAX_TOKENS)


async def _interleaved(linked: LinkedSwarm, model: str, question: str, schema: Any, tokens: int) -> tuple[Stats, Stats]:
    """Return the statistics of a constrained completion of at most `tokens` tokens and of an unconstrained one."""
    async with Client(linked.swarm.joins, model, memory_of_answers=False) as client:
        await client.generate("A", schema={"const": 1})  # Warm up: the first schema also indexes the vocabulary.
        prompt = chat_prompt(client.target, question)
        structured = (await client.generate(prompt, max_new_tokens=tokens, schema=schema)).stats
        return structured, (await client.generate(prompt, max_new_tokens=structured.new_tokens)).stats


def _row(taken: Sequence[tuple[Stats, Stats]]) -> list[str]:
    speeds = [statistics.median(stats.tokens_per_second for stats in each) for each in zip(*taken, strict=True)]
    frames = [statistics.median(stats.frames / stats.new_tokens for stats in each) for each in zip(*taken, strict=True)]
    return [
        f"{statistics.median(structured.new_tokens for structured, _ in taken):.0f}",
        *(f"{speed:.1f}" for speed in speeds),
        f"{speeds[0] / speeds[1]:.2f}",
        *(f"{each:.2f}" for each in frames),
        f"{frames[0] / frames[1]:.2f}",
    ]
