"""Translates llama.cpp's sampler chain, `samplers` and `repeat_last_n`, to the sampling fields that have the same effect."""

import math
from collections.abc import Mapping
from typing import Any, TypeGuard

LETTERS = {
    "e": "penalties",
    "d": "dry",
    "s": "top_n_sigma",
    "k": "top_k",
    "y": "typ_p",
    "p": "top_p",
    "m": "min_p",
    "x": "xtc",
    "t": "temperature",
    "a": "adaptive_p",
    "i": "infill",
}
"""llama.cpp's samplers, by the letter that stands for each if `samplers` is a string."""
SPELLINGS = {
    **{name.replace("_", ""): name for name in LETTERS.values()},
    **{"nucleus": "top_p", "temp": "temperature", "typ": "typ_p", "typical": "typ_p", "typicalp": "typ_p"},
    **{"tfs": "tfs_z", "tfsz": "tfs_z"},
}
"""The sampler for each name, in lower case and without dashes or underscores."""
OFF: Mapping[str, Mapping[str, int]] = {
    "penalties": {"repeat_penalty": 1, "repetition_penalty": 1, "frequency_penalty": 0, "presence_penalty": 0},
    "temperature": {"temperature": 1},
    "top_k": {"top_k": 0},
    "top_p": {"top_p": 1},
    "min_p": {"min_p": 0},
}
"""The samplers that the swarm has, in the order in which it applies them, with the fields that switch each off."""


def is_number(value: Any) -> TypeGuard[float]:
    """Return whether a JSON value is a number."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def read_chain(samplers: Any) -> list[str] | None:
    """Return the samplers that the field `samplers` names, or None if it is empty or malformed.

    Unknown names are skipped, as in llama.cpp, because front ends still list samplers that it has removed.
    """
    if samplers and isinstance(samplers, str):
        return [LETTERS[letter] for letter in samplers if letter in LETTERS]
    if samplers and isinstance(samplers, list) and all(isinstance(name, str) for name in samplers):
        spellings = (name.lower().replace("_", "").replace("-", "") for name in samplers)
        return [SPELLINGS[spelling] for spelling in spellings if spelling in SPELLINGS]
    return None


def is_on(sampler: str, body: Mapping[str, Any]) -> bool:
    """Return whether one of the swarm's samplers acts on a request.

    All but the penalties count as on unless the request switches them off: llama.cpp and many models have defaults for them.
    """
    if sampler == "penalties":
        return any(body.get(name) not in (None, off) for name, off in OFF[sampler].items())
    if sampler == "top_k":
        return body.get("top_k") not in (0, -1)
    return bool(body.get(sampler) != OFF[sampler][sampler])


def is_in_order(chain: list[str], body: Mapping[str, Any]) -> bool:
    """Return whether the samplers of `chain` that are on come once each, and in the swarm's order.

    The temperature may also come later, because llama.cpp's default chain has it last.
    """
    active = [sampler for sampler in chain if sampler in OFF and is_on(sampler, body)]
    if len(active) != len(set(active)) or "penalties" in active[1:]:
        return False
    filters = [sampler for sampler in active if sampler != "temperature"]
    return filters == sorted(filters, key=list(OFF).index)


def without_skipped_samplers(body: Mapping[str, Any], chain: list[str] | None) -> dict[str, Any]:
    """Return the request with the samplers switched off that `chain` omits, or that `repeat_last_n: 0` disables."""
    skipped = [] if chain is None else [sampler for sampler in OFF if sampler not in chain]
    if body.get("repeat_last_n") == 0:
        skipped.append("penalties")
    return {**body, **{name: off for sampler in skipped for name, off in OFF[sampler].items()}}


def with_temperature_first(body: dict[str, Any], chain: list[str]) -> dict[str, Any]:
    """Return the request with the `min_p` that keeps the same tokens after the temperature as it does in `chain`.

    A temperature T raises each ratio of probabilities to the power 1 / T. Top-k needs no such correction, and top-p has none.
    """
    temperature, min_p = body.get("temperature"), body.get("min_p")
    if "min_p" not in chain or "temperature" not in chain[chain.index("min_p") :]:
        return body
    if not (is_number(temperature) and is_number(min_p) and 0 < temperature < math.inf and 0 < min_p < 1):
        return body
    return {**body, "min_p": min_p ** (1 / temperature)}
