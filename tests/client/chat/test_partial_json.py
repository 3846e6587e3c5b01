"""The value of an unfinished JSON text only ever grows towards that of the whole."""

import json
import random

import pytest

from dsd_client.chat.partial_json import partial_value


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("", None),
        ("{", {}),
        ('{"team": "bil', {"team": "bil"}),
        ('{"team": "billing", "urg', {"team": "billing"}),
        ('{"urgent": tr', {}),
        ('{"age": 4', {}),
        ('{"age": 42,', {"age": 42}),
        ('[{"a": [1.5, -', [{"a": [1.5]}]),
        ("4", None),
        ("42 ", 42),
    ],
)
def test_a_beginning_has_the_fields_that_have_begun_and_no_unfinished_number(text, value):
    assert partial_value(text) == value


def any_value(chance, depth=0):
    def string():
        return "".join(chance.choices('ae 19.-"\\\n{é😀', k=chance.randrange(8)))

    kind = chance.randrange(0 if depth else 4, 4 if depth == 3 else 6)
    if kind < 4:
        return [string(), string(), chance.choice([0, -17, 2.5, -1e-07, 1e22]), chance.choice([True, False, None])][kind]
    items = [any_value(chance, depth + 1) for _ in range(chance.randrange(4))]
    return items if kind == 4 else {f"{index}{string()}": item for index, item in enumerate(items)}


def grows_into(earlier, later):
    match earlier:
        case dict():
            return all(key in later and grows_into(value, later[key]) for key, value in earlier.items())
        case list():
            return len(earlier) <= len(later) and all(map(grows_into, earlier, later))
        case str():
            return later.startswith(earlier)
    return earlier == later


@pytest.mark.parametrize("ensure_ascii", [True, False])
def test_no_character_takes_back_anything_that_was_shown(ensure_ascii):
    chance = random.Random(0)
    for _ in range(100):
        text = json.dumps(whole := any_value(chance), ensure_ascii=ensure_ascii)
        shown = partial_value(text[:1])
        for end in range(2, len(text) + 1):
            earlier, shown = shown, partial_value(text[:end])
            assert shown is not None, text[:end]
            assert grows_into(earlier, shown), text[:end]
        assert shown == whole
