"""Reports the source of a gateway's drafts, and their recent gain."""

from collections.abc import Iterable

from typing_extensions import TypedDict

from dsd_client.gateway.models.served_model import advertised_name
from dsd_client.processing.results import Stats
from dsd_client.swarm.client import SwarmClient

SOURCES = {"recall": "the draft cache", "ngram": "n-gram lookup", "swarm": "a drafter node"}


class Drafts(TypedDict):
    """`source` is for display, and null without drafts. `tokens_per_round` is of the last 16 completions, if there are any."""

    source: str | None
    tokens_per_round: float | None


def drafts_of(client: SwarmClient, recent: Iterable[Stats], *, has_head: bool = False) -> Drafts:
    """A round ends with the first token that was not drafted, so plain decoding has one token per round."""
    name = client.drafter_name
    # Completions from before a change of drafter, or of other models, do not count. A drafter node is named by its address.
    counted = [stats for stats in recent if name == "swarm" or (stats.drafter or "none").startswith(name)]
    tokens, accepted = sum(stats.new_tokens for stats in counted), sum(stats.accepted for stats in counted)
    source = SOURCES.get(name) or advertised_name(name)
    if has_head or any("head" in stats.drafts for stats in counted):
        source += " and the model's draft head"
    return {
        "source": None if name == "none" else source,
        "tokens_per_round": round(tokens / max(tokens - accepted, len(counted)), 1) if tokens else None,
    }
