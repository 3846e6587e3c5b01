"""Measure what a schema's descriptions do for extraction with real models.

    python -m benchmarks schema_descriptions [--models NAME,NAME] [--records N]

Each record is one generated sentence about a sale, with two people, two cities and two numbers. The schema's four fields have
names that say nothing, so only their descriptions tell which fact belongs where. Every record is extracted greedily with the
descriptions and without them. A field is right if it equals the generated fact, apart from case and surrounding spaces.
"""

import argparse
import random
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.option_types import list_of, positive
from dsd_client import Client, DsdError
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_engine.loader.find import find_model

MODELS = ("HuggingFaceTB/SmolLM2-360M-Instruct:Q8_0", "ibm-granite/granite-3.1-1b-a400m-instruct:Q8_0")
SYSTEM = "Extract the facts of the sale as JSON."
FIELDS = {
    "f1": {"type": "string", "description": "The weekday of the sale"},
    "f2": {"type": "integer", "description": "The price in euros"},
    "f3": {"type": "string", "description": "The first name of the buyer"},
    "f4": {"type": "string", "description": "The kind of goods, as one word"},
}
NAMES = ("Ada", "Ben", "Cleo", "Dan", "Eva", "Finn", "Gina", "Hugo")
CITIES = ("Oslo", "Rome", "Paris", "Vienna", "Madrid", "Prague")
GOODS = ("lamps", "chairs", "mugs", "rugs", "books", "plates")
DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")
SENTENCES = (
    "{seller} from {here} sold {count} {goods} to {buyer} from {there} for {price} euros on {day}.",
    "In {here}, {buyer} from {there} bought {count} {goods} from {seller} on {day}, and paid {price} euros.",
)
MAX_TOKENS = 64

Record = tuple[str, Mapping[str, Any]]
"""A sentence, and the right value of each field."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", type=list_of(str), default=MODELS)
    parser.add_argument("--records", type=positive, default=24)
    given = parser.parse_args(arguments)
    records = [_record(seed) for seed in range(given.records)]
    for model in given.models:
        layers = spans(find_model(model).shape.num_layers, 1)
        async with (
            LocalSwarm(model, layers, threads=1, options=[["--keep", "30"]]) as swarm,
            Client(swarm.joins, model, "none", trust=swarm.peers) as client,
        ):
            for is_described in (False, True):
                summary = await _extract(client, records, _schema(is_described=is_described))
                print(f"{model} {'with' if is_described else 'without'} descriptions: {summary}", flush=True)


def _record(seed: int) -> Record:
    chance = random.Random(seed)
    seller, buyer = chance.sample(NAMES, 2)
    here, there = chance.sample(CITIES, 2)
    day, price, goods = chance.choice(DAYS), chance.randrange(20, 100), chance.choice(GOODS)
    sentence = SENTENCES[seed % len(SENTENCES)].format(
        seller=seller, buyer=buyer, here=here, there=there, count=chance.randrange(2, 10), goods=goods, price=price, day=day
    )
    return sentence, dict(zip(FIELDS, (day, price, buyer, goods), strict=True))


def _schema(*, is_described: bool) -> dict[str, Any]:
    properties = FIELDS if is_described else {name: {"type": field["type"]} for name, field in FIELDS.items()}
    return {"type": "object", "properties": properties, "required": list(FIELDS), "additionalProperties": False}


async def _extract(client: Client, records: Sequence[Record], schema: Mapping[str, Any]) -> str:
    sentences = [sentence for sentence, _ in records]
    batch = client.chat_many(sentences, system=SYSTEM, schema=schema, max_tokens=MAX_TOKENS, temperature=0)
    answers = [answer async for answer in batch]
    right, prompt_tokens = [], 0
    for answer, (_, facts) in zip(answers, records, strict=True):
        if isinstance(answer, DsdError):
            raise answer
        found = answer.value or {}
        right.append(sum(str(found.get(name)).strip().lower() == str(fact).lower() for name, fact in facts.items()))
        prompt_tokens += answer.stats.prompt_tokens
    fields = f"{sum(right)} of {len(FIELDS) * len(records)} fields"
    whole = f"{right.count(len(FIELDS))} of {len(records)} records"
    return f"{fields} and {whole} right, {prompt_tokens / len(records):.0f} prompt tokens"
