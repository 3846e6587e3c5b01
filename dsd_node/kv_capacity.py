"""Checks of a node's KV cache budget: a node refuses to start without one, and reports a short context."""

import logging
import math

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.record import REQUEST_SHARE
from dsd_core.reporting.swarm_news import AGENT_TOKENS
from dsd_core.sizes import GIB
from dsd_engine.model.interface import Span, tokens_within
from dsd_node.limits.kv_budget import KvBudget
from dsd_node.node_config import NodeConfig

log = logging.getLogger(__name__)

MIN_CONTEXT_TOKENS = 256
"""The shortest context length that is worth serving. A chat template and a short exchange take about this much."""


def require_usable_kv_cache(span: Span, budget: KvBudget, max_positions: int, config: NodeConfig) -> None:
    """Raise OutOfCapacity unless a new client can reserve MIN_CONTEXT_TOKENS tokens of the KV cache."""
    tokens = min(MIN_CONTEXT_TOKENS, max_positions)
    if context_length(span, budget, stranger=True) >= tokens:
        return
    least, full = (_memory_gib(span, budget, length, config) for length in (tokens, max_positions))
    remedy = "raise --memory" if _is_capped(span, budget.total, config) else "free some memory"
    raise OutOfCapacity(
        f"layers {span.layers.start}:{span.layers.stop} leave no usable KV cache: they need at least {least} GiB of memory for "
        f"a context of {tokens} tokens, and {full} GiB for {max_positions}",
        f"{remedy}, or serve fewer layers",
    )


def warn_of_short_context(
    span: Span, budget: KvBudget, max_positions: int, config: NodeConfig, *, is_private: bool = False
) -> None:
    """Log a warning if the KV cache limits requests to less than the owner has given, or else than agents need.

    Only in a public swarm does a client's first request get less than its later ones.
    """
    new, known = (min(max_positions, context_length(span, budget, stranger=stranger)) for stranger in (True, False))
    ample = min(max_positions, config.sizing.context_length or AGENT_TOKENS)
    if (known if is_private else new) >= ample:
        return
    memory = "free some memory"
    if _is_capped(span, budget.total, config):
        memory = f"raise --memory ({_memory_gib(span, budget, max_positions, config)} for all)"
    layers = "serve fewer --layers" if config.layers else "raise --context-length to take fewer layers"
    whose, first = "a request", "" if is_private else f" (a client's first: {new})"
    if known >= ample:
        whose, known, first = "a client's first request", new, ""
    log.warning(
        "the KV cache holds %d tokens, so %s may use %d of the model's %d%s; for more, %s, or %s",
        cache_tokens(span, budget, is_private=is_private), whose, known, max_positions, first, memory, layers,
    )  # fmt: skip


def context_length(span: Span, budget: KvBudget, *, stranger: bool) -> int:
    """Return the tokens that one session may reserve."""
    return tokens_within(span, budget.max_reservation(stranger=stranger))


def cache_tokens(span: Span, budget: KvBudget, *, is_private: bool) -> int:
    """Return the tokens of the KV cache. Snapshots are part of the budget, but add none."""
    share = 1.0 if is_private else REQUEST_SHARE
    return min(tokens_within(span, budget.total), int(context_length(span, budget, stranger=False) / share))


def _memory_gib(span: Span, budget: KvBudget, tokens: int, config: NodeConfig) -> float:
    """Return the --memory with which a new client can reserve `tokens` tokens, rounded up to a hundredth."""
    reservable_share = KvBudget(GIB, config.peer_share).max_reservation(stranger=True) / GIB
    needed_bytes = span.weight_bytes + span.kv_bytes(tokens + 1) / reservable_share
    if config.memory is not None and _is_capped(span, budget.total, config):
        # A plan also spends --memory on buffers, so the estimate may be below what the node has already.
        lacking_bytes = span.kv_bytes(tokens + 1) - budget.max_reservation(stranger=True)
        needed_bytes = max(needed_bytes, config.memory + lacking_bytes / reservable_share)
    return math.ceil(100 * needed_bytes / GIB) / 100


def _is_capped(span: Span, budget: int, config: NodeConfig) -> bool:
    """Return whether --memory limits the budget, rather than the machine's free memory."""
    return config.memory is not None and config.memory - span.weight_bytes <= budget
