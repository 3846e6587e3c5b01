"""The outline of a schema's descriptions in the system prompt."""

import random
from typing import Literal

from pydantic import BaseModel, Field, TypeAdapter

from dsd_client.chat.schema_descriptions import outline, with_schema_descriptions

QUESTION = {"role": "user", "content": "hi"}
DESCRIBED = {"type": "integer", "description": "Her age"}


class Person(BaseModel):
    name: str = Field(description="The first\n name")
    boss: "Person | None"


class Sale(BaseModel):
    """One sale."""

    buyer: Person = Field(description="Who pays")
    sellers: list[Person] = Field(description="Who is paid")
    unit: Literal["kg", "lb"]
    description: str


def test_the_outline_has_nested_fields_and_choices_and_repeats_no_definition():
    assert outline(TypeAdapter(list[Sale]).json_schema()).splitlines() == [
        "The answer: One sale.",
        "Answer in JSON, with these fields:",
        "- buyer: Who pays",
        "  - name: The first name",
        "  - boss: Like buyer",
        "- sellers: Who is paid; Like buyer",
        '- unit: One of ["kg", "lb"]',
        "- description",
    ]


def test_each_described_constant_is_named():
    schema = {"oneOf": [{"const": "A", "description": "urgent"}, {"const": "B", "description": "später"}]}
    assert outline(schema) == 'The answer: "A": urgent; "B": später\nAnswer in JSON.'


def test_a_schema_without_descriptions_leaves_the_prompt_unchanged():
    schema = {"properties": {"description": {"enum": ["a"], "default": {"description": "a value"}}}}
    assert with_schema_descriptions([QUESTION], schema) == [QUESTION]


def test_the_outline_ends_the_system_prompt_or_becomes_one():
    system = {"role": "system", "content": "Extract."}
    own, _ = with_schema_descriptions([system, QUESTION], DESCRIBED)
    assert (own["content"], system["content"]) == (f"Extract.\n\n{outline(DESCRIBED)}", "Extract.")
    assert with_schema_descriptions([QUESTION], DESCRIBED) == [{"role": "system", "content": outline(DESCRIBED)}, QUESTION]


def test_a_long_chain_of_doubled_references_gives_linear_text():
    def link(index):
        return {"properties": dict.fromkeys("ab", {"$ref": f"#/$defs/{index + 1}"})}  # noqa: RUF024

    definitions = {str(index): link(index) for index in range(2000)} | {"2000": DESCRIBED}
    text = outline({"$ref": "#/$defs/0", "$defs": definitions})
    assert "Her age" in text
    assert len(text) < 60 * 2000


def test_any_json_has_an_outline():
    chance = random.Random(0)
    keys = ["properties", "items", "anyOf", "$ref", "description", "enum", "const", "patternProperties", "a"]
    leaves = [None, True, 1, "", "text", "#", "#/anyOf/0", "#/properties/a", "#/a/9/~1", "other.json#/a"]

    def value(depth):
        kind = chance.choice([dict, dict, list, None]) if depth else None
        if kind is dict:
            return {key: value(depth - 1) for key in chance.sample(keys, 3)}
        return [value(depth - 1) for _ in range(2)] if kind is list else chance.choice(leaves)

    for _ in range(300):
        assert "Her age" in outline({"allOf": [value(4)], "anyOf": value(3), "properties": {"a": value(3), "z": DESCRIBED}})
