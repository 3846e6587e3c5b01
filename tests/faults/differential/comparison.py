"""Sends a request to a real server and to the gateway, and compares what an app would read from the responses."""

import asyncio
import base64
import json
from dataclasses import dataclass, field

import numpy as np

from tests.faults.differential.differences import ABSENT_FIELDS

ASPECTS = {
    "text": ("response", "message.content", "content", "choices.text", "choices.message.content", "choices.delta.content"),
    "prompt tokens": ("prompt_eval_count", "tokens_evaluated", "usage.prompt_tokens"),
    "finish": ("done_reason", "stop_type", "stopping_word", "choices.finish_reason"),
    "context": ("context",),
    "vectors": ("embeddings", "embedding", "data.embedding"),
    "capabilities": ("capabilities",),
    "sizes": tuple(f"model_info.{family}.{size}_length" for family in ("llama", "bert") for size in ("context", "embedding")),
}
"""The fields whose values are compared. Of all others, only the presence and the type are."""
MAX_VECTOR_ERROR = 2e-3
"""The most by which builds of llama.cpp may differ in a component, whose typical size is 0.05."""


@dataclass(frozen=True)
class Case:
    path: str
    body: dict | None = None
    headers: dict = field(default_factory=dict)
    method: str = "POST"
    is_random: bool = False
    """Whether the text depends on the server's random numbers or on its grammar's white space."""


async def differences(case, real, dsd):
    """Return the real server's value and the gateway's for each aspect in which they differ."""
    theirs, ours = await asyncio.gather(*(observe(case, http) for http in (real, dsd)))
    if theirs["status"] != ours["status"]:
        return {"status": [(each["status"], each.get("error")) for each in (theirs, ours)]}
    if theirs["status"] != 200:
        return {}
    skipped = ("fields", "text", "context", "finish") if case.is_random else ("fields",)
    found = {name: (theirs[name], ours[name]) for name in theirs if name not in skipped and theirs[name] != ours[name]}
    vectors = theirs["vectors"], ours["vectors"]
    if len(vectors[0]) == len(vectors[1]) and np.allclose(*vectors, atol=MAX_VECTOR_ERROR):
        found.pop("vectors", None)
    absent = next((names for routes, names in ABSENT_FIELDS.items() if case.path in routes), set())
    missing = sorted(path for path, _ in theirs["fields"] - ours["fields"] if not absent & set(path.split(".")))
    return found | ({"fields": missing} if missing else {})


async def observe(case, http):
    response = await http.request(case.method, case.path, json=case.body, headers=case.headers)
    if not response.is_success:
        return {"status": response.status_code, "error": response.text}
    lines = (line.removeprefix("data: ") for line in response.text.split("\n"))
    leaves = [leaf for line in lines if line.startswith(("{", "[{")) for leaf in _leaves(json.loads(line))]
    aspects = ASPECTS | ({"tokens": ("tokens", "tokens.id", "tokens.piece")} if case.path == "/tokenize" else {})
    seen = {name: [value for path, value in leaves if path in paths] for name, paths in aspects.items()}
    return seen | {
        "status": 200,
        "fields": {(path, float if type(value) is int else type(value)) for path, value in leaves},
        "text": response.text if case.path == "/" else "".join(seen["text"]),
        "prompt tokens": [count for count in seen["prompt tokens"][-1:] if count],
        "finish": sorted(seen["finish"]),
        "capabilities": sorted(seen["capabilities"]),
        "sizes": sorted(seen["sizes"]),
        "vectors": [number for each in seen["vectors"] for number in _numbers(each)],
        "model": {value for path, value in leaves if path == "model" and case.path.startswith("/api/")},
        "allowed origin": response.headers.get("Access-Control-Allow-Origin") if "Origin" in case.headers else None,
    }


def _numbers(value):
    return np.frombuffer(base64.b64decode(value), "<f4").tolist() if isinstance(value, str) else [value]


def _leaves(value, path=""):
    """Yield the path and the value of each scalar but null. The items of a list share its path."""
    if isinstance(value, dict):
        for name, member in value.items():
            yield from _leaves(member, f"{path}.{name}" if path else name)
    elif isinstance(value, list):
        for item in value:
            yield from _leaves(item, path)
    elif value is not None:
        yield path, value
