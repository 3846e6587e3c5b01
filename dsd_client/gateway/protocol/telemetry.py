"""The `dsd` object of a response: decoding statistics, the route, and the origin of each token."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from math import isfinite
from statistics import fmean
from typing import Any

from dsd_client.gateway.protocol.events import Finished
from dsd_client.processing.results import Stats, Token

Json = dict[str, Any]


def telemetry(answers: Sequence[Finished]) -> Json:
    """Return a response's `dsd` object: the SDK's `Stats` and the addresses of the stages that served it.

    Across several completions, counts are summed and durations take the maximum. The speed of decoding is their mean.
    """
    stats = [finished.result.stats for finished in answers]
    totals = {name: _aggregate(name, [getattr(one, name) for one in stats]) for name in asdict(stats[0])}
    seconds = totals["seconds"]
    verified = sum(one.verified for one in stats)
    speeds = [one.decode_tokens_per_second for one in stats if one.decode_tokens_per_second]
    warnings = list(dict.fromkeys(warning for finished in answers for warning in finished.warnings))
    return {
        **totals,
        **_acceptance(stats),
        **_cache_miss(stats),
        "reasoning_closed": any(one.reasoning_closed for one in stats),
        "tokens_per_second": totals["new_tokens"] / seconds if seconds > 0 else 0.0,
        "decode_tokens_per_second": fmean(speeds) if speeds else 0.0,
        "acceptance": totals["accepted"] / verified if verified else None,
        "seen_by": list({node["peer_id"]: node for one in stats for node in one.seen_by}.values()),
        "route": list(dict.fromkeys(address for finished in answers for address in finished.route)),
        **({"truncated": dict(answers[0].truncated)} if answers[0].truncated else {}),
        **({"warnings": warnings} if warnings else {}),
    }


def _acceptance(stats: Sequence[Stats]) -> Json:
    """Describe completions whose rules may differ, such as one whose drafter was not ready and one that was relaxed."""
    lossy = next((one for one in stats if one.acceptance_mode != "exact"), stats[0])
    bounds = [one.kl_bound_nats for one in stats]
    return {
        "acceptance_mode": lossy.acceptance_mode,
        "drafter_note": "; ".join(dict.fromkeys(one.drafter_note for one in stats if one.drafter_note)),
        "acceptance_note": "; ".join(dict.fromkeys(one.acceptance_note for one in stats if one.acceptance_note)),
        "relaxed_note": "; ".join(dict.fromkeys(one.relaxed_note for one in stats if one.relaxed_note)),
        "drift_budget": lossy.drift_budget,
        "kl_bound_nats": None if None in bounds else sum(filter(None, bounds), 0.0),
    }


def _cache_miss(stats: Sequence[Stats]) -> Json:
    """Describe the first completion that has missed the prefix cache."""
    missed = next((one for one in stats if one.cache_miss), stats[0])
    return {"cache_miss": missed.cache_miss, "prompt_changed_at": missed.prompt_changed_at, "cache_note": missed.cache_note}


def origins(tokens: Sequence[Token]) -> Json:
    """Return the id, text and origin of each token, for a response's `dsd` object."""
    return {"tokens": [{"id": token.id, "text": token.text, "origin": token.origin.value} for token in tokens]}


_NOT_SUMMED = {"seed", "lanes", "predicted_tokens_per_second"}
"""Statistics that are taken from a request's first completion instead of being summed."""
_SUMS = {"drift_nats"}
"""Floating-point statistics that are summed over a request's completions instead of taking the maximum."""


def _aggregate(name: str, values: Sequence[Any]) -> Any:
    if name in _NOT_SUMMED or not all(type(value) in (int, float) for value in values):
        return _json_safe(values[0])
    return sum(values) if name in _SUMS or all(isinstance(value, int) for value in values) else _json_safe(max(values))


def _json_safe(value: Any) -> Any:
    """Replace non-finite floats, which JSON cannot represent, with None. Some statistics are infinite until measured."""
    if isinstance(value, Mapping):
        return {name: _json_safe(each) for name, each in value.items()}
    return None if isinstance(value, float) and not isfinite(value) else value
