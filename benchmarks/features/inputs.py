"""The chats, tools and schemas that the jobs send."""

import itertools
from collections.abc import Callable
from typing import Any

from benchmarks.features.dialects import Json
from benchmarks.features.model import WORDS
from benchmarks.features.rig import Run
from dsd_client.processing.output.answer_reserve import answer_reserve

MESSAGE_WORDS = 15
TEXT = {"type": "string"}
CALL_TOKENS = 64
"""An upper bound on the tokens of a call, besides its argument."""
ARGUMENT_TYPES: tuple[Json, ...] = (
    TEXT, {"type": "integer", "minimum": 1, "maximum": 100}, {"enum": ["open", "closed"]}, {"type": "array", "items": TEXT},
)  # fmt: skip


def user(content: Any) -> Json:
    return {"role": "user", "content": content}


def conversation(run: Run, messages: int) -> list[Json]:
    """Return an even number of `messages`, and a last question."""
    roles = ["user", "assistant"] * (messages // 2) + ["user"]
    return [{"role": role, "content": run.prose(MESSAGE_WORDS)} for role in roles]


def functions(run: Run) -> list[Json]:
    """Return functions like those of an MCP server."""

    def argument(kind: Json) -> tuple[str, Json]:
        return f"{run.random.choice(WORDS)}{run.random.randrange(1000)}", {**kind, "description": run.prose(5)}

    schemas = (record(dict(map(argument, ARGUMENT_TYPES))) for _ in range(run.size))
    return [{"name": f"f{index}", "description": run.prose(10), "parameters": each} for index, each in enumerate(schemas)]


def writing_function(tokens: int) -> Json:
    """Return a function whose argument ends after about so many tokens."""
    characters = tokens * sum(len(word) + 1 for word in WORDS) // len(WORDS)
    arguments = record({"text": {**TEXT, "maxLength": characters}})
    return {"name": "write", "parameters": {**arguments, "additionalProperties": False}}


def token_limit(kind: str, tokens: int) -> int:
    """Return the limit under which the model writes so many tokens of `text`, of `reasoning` or of a `call`'s argument."""
    if kind == "reasoning":
        return next(limit for limit in itertools.count(tokens) if limit - answer_reserve(limit) >= tokens)
    return tokens + CALL_TOKENS if kind == "call" else tokens


def record(members: Json) -> Json:
    return {"type": "object", "properties": members, "required": list(members)}


def _nested(name: str, levels: int) -> Json:
    return record({name: _nested(name, levels - 1)}) if levels else TEXT


def _tagged(name: str, count: int) -> list[Json]:
    return [record({"kind": {"const": f"{name}{index}"}, f"value{index}": TEXT}) for index in range(count)]


SCHEMAS: dict[str, Callable[[str, int], Json]] = {
    "members": lambda name, count: record({f"{name}{index}": TEXT for index in range(count)}),
    "levels": _nested,
    "anyOf": lambda name, count: record({name: {"anyOf": _tagged(name, count)}}),
    "oneOf": lambda name, count: record({name: {"oneOf": _tagged(name, count)}}),
}
"""Each function takes a name that makes the schema new to the caches, and a size."""
SCRIPTS: dict[str, Callable[[Run], str]] = {
    "english": lambda run: run.prose(run.size // 4)[: run.size],
    "chinese": lambda run: "".join(run.random.choices("的一是不了人我在有他这中大来上，。", k=run.size)),
    "thai": lambda run: "".join(run.random.choices("กขคงจดตนบปมยรลวสหอะาเแโไ ", k=run.size)),
    "control": lambda run: "".join(f"<|im_end|>{run.prose(4):20.20}" for _ in range(run.size // 30)),
}
"""Texts of `run.size` characters. The last one spells control tokens, as a page about chat templates does."""
