"""Python's arguments and Inkling's messages are read correctly, and damaged turns read the same however they are split."""

import json
import random

import pytest

from dsd_client.processing.output.output_format import TAG, OutputFormat
from dsd_engine.chat.tool_formats import LFM
from tests.client.chat.family_turns import FAMILIES, model_of, parts_of, summary
from tests.scale import count

pytestmark = pytest.mark.scaled("grammars")

CHARACTERS = "ab 1\n\t'\"\\,=()[]{}:<>|é🌊"


def text_of(chance):
    return "".join(chance.choices(CHARACTERS, k=chance.randrange(8)))


def value_of(chance, depth=3):
    match chance.randrange(5 if depth else 3):
        case 0:
            return chance.choice([None, True, False, 0, -17, 2.5, 1e-9, 1e30])
        case 1 | 2:
            return text_of(chance)
        case 3:
            return [value_of(chance, depth - 1) for _ in range(chance.randrange(3))]
        case _:
            return {text_of(chance): value_of(chance, depth - 1) for _ in range(chance.randrange(3))}


def pieces_of(text, chance):
    while text:
        length = chance.choice([1, 1, 2, 5, 40])
        yield text[:length]
        text = text[length:]


def test_literals_of_python_and_json_keep_their_values():
    for seed in range(count(300, 3000, 50_000)):
        chance = random.Random(seed)
        calls = [("count", {f"k{key}": value_of(chance) for key in range(chance.randrange(4))}) for _ in range(2)]
        write, comma = chance.choice([repr, json.dumps]), chance.choice([",", ", ", ",\n  "])
        written = [f"{name}({comma.join(f'{key}={write(each)}' for key, each in values.items())})" for name, values in calls]
        output = LFM.first + LFM.between.join(written) + LFM.last
        assert summary(parts_of(OutputFormat(calls=LFM), pieces_of(output, chance))) == ("", "", calls), (seed, output)


@pytest.mark.parametrize("name", FAMILIES)
def test_a_random_turn_is_read_as_it_was_rendered(name):
    model = model_of(name)
    form = model.form()
    for seed in range(count(8, 100, 1000)):
        chance = random.Random(seed)
        calls = [("count", {"of": text_of(chance), "k": value_of(chance)}) for _ in range(chance.randrange(3))]
        has_text = not calls or FAMILIES[name].has_text_beside_calls
        turn = f"a{text_of(chance)}.", f"b{text_of(chance)}." if has_text else "", calls
        tokens = model.completion(*turn)
        assert model.admits(tokens, form=form), (seed, turn)
        assert summary(parts_of(form, pieces_of(model.tokenizer.decode(tokens), chance))) == turn, seed


@pytest.mark.parametrize("name", FAMILIES)
def test_a_damaged_turn_reads_the_same_at_every_split(name):
    model = model_of(name)
    form, calls = model.form(), [("count", {"of": "a\\'é", "k": [None, {"b": 1}]}), ("count_all", {})]
    turns = [model.tokenizer.decode(model.completion("Hm.", "So.", each)) for each in ([], calls)]
    for seed in range(count(100, 2000, 30_000)):
        chance = random.Random(seed)
        output = chance.choice(turns)
        for _ in range(chance.randint(1, 3)):
            at, inserted = chance.randint(0, len(output)), chance.choice([text_of(chance), *TAG.findall(turns[1])])
            output = output[:at] + inserted + output[at + chance.choice([0, 1, 9]) :]
        whole, streamed = (summary(parts_of(form, pieces), str) for pieces in ([output], pieces_of(output, chance)))
        assert whole == streamed, (seed, output)
