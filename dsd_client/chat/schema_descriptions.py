"""Shows the model the descriptions in its answer's schema. The grammar enforces only the structure, and cannot convey them."""

import json
from collections.abc import Mapping
from typing import Any

INSTRUCTION = "Give your answer as JSON with this schema, and follow its descriptions:\n{}"
_DESCRIPTION = '"description": "'
"""How a description appears in JSON text. Within a string its quotes would be escaped, and a property's value is no string."""


def with_schema_descriptions(turns: list[dict[str, Any]], schema: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the messages with `schema` at the end of the system prompt, if it has any description.

    There it is part of the prefix that the records of a batch, and the turns of a chat, share in the prefix cache.
    """
    text = json.dumps(schema, ensure_ascii=False, default=dict)
    if _DESCRIPTION not in text:
        return turns
    if turns[0]["role"] != "system":
        turns = [{"role": "system", "content": ""}, *turns]
    content = f"{turns[0]['content']}\n\n{INSTRUCTION.format(text)}".lstrip("\n")
    return [{**turns[0], "content": content}, *turns[1:]]
