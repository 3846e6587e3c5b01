"""Shows the model the descriptions in its answer's schema. The grammar enforces only the structure, and cannot convey them.

They come as an outline of the fields. That takes far fewer tokens than the schema's JSON, and small models follow it better.
On 24 generated sentences with four fields named f1 to f4, it raised the correct fields from 19 to 61 of 96 for SmolLM2-360M,
and from 17 to 55 for Granite 3.1 1B-A400M, both greedy and in Q8_0. Fields with telling names were not measured.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

MAX_INDENT = 8
"""The deepest level that is indented further. Otherwise a long chain of references would give quadratic text."""
MAX_NAME_CHARACTERS = 64
"""The most that is repeated of a field's name, for the same reason."""
_SAME_FIELD = ("allOf", "anyOf", "oneOf", "then", "else", "items", "prefixItems", "additionalProperties")
"""The keywords whose schemas describe a value or its elements, and so need no line of their own."""


@dataclass(slots=True)
class _Field:
    name: str
    depth: int
    descriptions: list[str] = field(default_factory=list)
    choices: list[Any] = field(default_factory=list)
    like: str = ""
    """An earlier field with the same definition, which is not repeated."""

    @property
    def text(self) -> str:
        choices = [f"One of {json.dumps(self.choices, ensure_ascii=False)}"] if self.choices else []
        like = [f"Like {self.like}"] if self.like else []
        return "; ".join([*dict.fromkeys(self.descriptions), *choices, *like])


def with_schema_descriptions(turns: list[dict[str, Any]], schema: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the messages with an outline of `schema` at the end of the system prompt, if the schema has any description.

    There it is part of the prefix that the records of a batch, and the turns of a chat, share in the prefix cache.
    """
    if not (text := outline(schema)):
        return turns
    if turns[0]["role"] != "system":
        turns = [{"role": "system", "content": ""}, *turns]
    return [{**turns[0], "content": f"{turns[0]['content']}\n\n{text}".lstrip("\n")}, *turns[1:]]


def outline(schema: Mapping[str, Any]) -> str:
    """Return a line for each field, or "" if nothing has a description. Malformed parts are left to the grammar to refuse."""
    whole, *fields = _fields(json.loads(json.dumps(schema, default=dict)))  # In the copy, only references share a schema.
    if not any(each.descriptions for each in (whole, *fields)):
        return ""
    lines = [f"The answer: {whole.text}"] if whole.text else []
    lines.append("Answer in JSON, with these fields:" if fields else "Answer in JSON.")
    lines += [f"{'  ' * min(each.depth, MAX_INDENT)}- {each.name}{each.text and ': '}{each.text}" for each in fields]
    return "\n".join(lines)


def _fields(root: Mapping[str, Any]) -> list[_Field]:
    """Return the whole answer and its fields, in depth-first order. A schema that several share is read for the first only."""
    fields: list[_Field] = []
    first_users: dict[int, _Field] = {}
    pending: list[tuple[_Field, Any]] = [(_Field("the answer", depth=-1), root)]
    while pending:
        current, schema = pending.pop()
        fields.append(current)
        members: list[tuple[Any, Any]] = []
        for part in _parts(current, schema, root, first_users):
            _note(current, part)
            members += [*_mapping(part.get("properties")).items(), *_mapping(part.get("patternProperties")).items()]
        pending += [(_Field(str(name), current.depth + 1), member) for name, member in reversed(members)]
    return fields


def _note(current: _Field, part: Mapping[str, Any]) -> None:
    if isinstance(description := part.get("description"), str) and description.strip():
        prefix = f"{json.dumps(part['const'], ensure_ascii=False)}: " if "const" in part else ""
        current.descriptions.append(prefix + " ".join(description.split()))
    if isinstance(choices := part.get("enum"), list):
        current.choices += choices


def _parts(current: _Field, schema: Any, root: Any, first_users: dict[int, _Field]) -> Iterator[Mapping[str, Any]]:
    """Yield a field's schema, and those that it combines or refers to. `first_users` has the known ones by their identity."""
    pending = [schema]
    while pending:
        part = pending.pop()
        if isinstance(part, list):
            pending += reversed(part)
        elif isinstance(part, Mapping) and id(part) not in first_users:
            first_users[id(part)] = current
            yield part
            pending.append([_referent(part.get("$ref"), root), *map(part.get, _SAME_FIELD)])
        elif isinstance(part, Mapping) and first_users[id(part)] is not current:
            current.like = first_users[id(part)].name[:MAX_NAME_CHARACTERS]


def _referent(reference: Any, root: Any) -> Any:
    """Return what a JSON pointer within the schema leads to, or None."""
    if not isinstance(reference, str) or reference.partition("/")[0] != "#":
        return None
    for step in unquote(reference).split("/")[1:]:
        members = {str(index): each for index, each in enumerate(root)} if isinstance(root, list) else _mapping(root)
        root = members.get(step.replace("~1", "/").replace("~0", "~"))
    return root


def _mapping(value: Any) -> Mapping[Any, Any]:
    return value if isinstance(value, Mapping) else {}
