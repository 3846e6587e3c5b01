"""Output obeys any enforceable schema and is the same in every mode. Other schemas are refused."""

import json
from typing import Any

import jsonschema_rs
import pytest
from transformers import PreTrainedTokenizerFast

from dsd_client import FinishReason, SamplingParams
from dsd_core.errors import UsageError
from tests.client.conftest import Clients, clients, prompt, swarms  # noqa: F401
from tests.fuzz.schemas import schemas
from tests.scale import count

SEED = 0
MOST_TOKENS = 160
MODES: list[tuple[str | None, dict[str, Any]]] = [("none", {"speculation": "off"}), ("ngram", {"speculation": "streaming"})]
COMPARED_SCHEMAS = count(5, 60, 300)
"""So many schemas run in every mode, and the others only in the first."""
LARGEST = 1e300
SHARE_ENDED = 0.8
"""The share of answers that must end. The tests' model is random, and would write a text for ever."""


def finite(number: str) -> float:
    """1e999 is a number of JSON's, though not of Python's."""
    return max(-LARGEST, min(float(number), LARGEST))


@pytest.mark.faults("grammars")
async def test_outputs_obey_random_schemas_in_every_mode(
    clients: Clients, prompt: list[int], tokenizer: PreTrainedTokenizerFast  # noqa: F811
) -> None:
    """Each schema runs greedily and at temperature 1."""
    ends = tuple((int(token), 6.0) for text in '"}]' for token in tokenizer.encode(text, add_special_tokens=False))
    samplings = [SamplingParams(logit_bias=ends), SamplingParams(temperature=1.0, seed=3, logit_bias=ends)]
    answered = ended = refused = 0
    for number, (schema, is_held) in enumerate(schemas(SEED, count(5, 300))):
        opened = await clients(2, "none")
        if not is_held:
            with pytest.raises(UsageError, match="cannot be enforced"):
                await opened.generate(prompt, schema=schema)
            refused += 1
            continue
        modes = MODES if number < COMPARED_SCHEMAS else MODES[:1]
        for sampling in samplings:
            results = [
                await (await clients(2, drafter)).generate(
                    prompt, max_new_tokens=MOST_TOKENS, schema=schema, sampling=sampling, **mode
                )
                for drafter, mode in modes
            ]
            near_ties = sum(result.stats.near_ties for result in results)
            assert len({result.text for result in results}) == 1 or near_ties, schema
            answered += 1
            if results[0].finish_reason is FinishReason.STOP:
                ended += 1
                jsonschema_rs.validator_for(schema).validate(json.loads(results[0].text, parse_float=finite))
    print(f"{answered} answers, of which {ended} ended, and {refused} schemas that were refused")
    assert ended >= SHARE_ENDED * answered
    assert refused
