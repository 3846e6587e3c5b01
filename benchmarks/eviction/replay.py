"""Replay agents, chats and batch jobs through a simulated prefix cache, and count the prefill that each policy repeats.

    python -m benchmarks eviction [--seeds N] [--hours H] [--cache-tokens N]

The requests are synthetic (`traces.py`), and no model runs. The cache holds one prefix for each conversation, in full even if
it shares its beginning. A figure is the cost of all prefill, over that with an unlimited cache; deep tokens cost more. MQ is
the rule that stages and clients use, with their history of prompts.

A batch runs for the middle half of the time, and its own prefill is not counted. Only MQ has a history of evicted prompts. SLRU
protects 80 % of the cache, and Marconi's two terms have equal weight, which its paper tunes.
"""

import argparse
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from statistics import geometric_mean, mean

import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from benchmarks.eviction.policies import POLICIES, Lru, Policy, Prefix
from benchmarks.eviction.traces import HOURS, Request, Traces
from dsd_core.prefix_cache.eviction import Limit, PrefixUsage, prefill_cost
from dsd_core.prefix_cache.history import PromptHistory
from dsd_node.stage.prefix_cache import MAX_CACHED_PREFIXES

CACHE_TOKENS = 145_000
"""The tokens of Qwen3-8B that the default of 20 GiB on disk holds."""
HYBRID_STATE_TOKENS = 2400
"""The tokens whose KV cache takes as much memory as a hybrid's recurrent state: 150 MB, at 64 kB each."""
HISTORY_SECONDS = 1800.0
UNLIMITED = 1 << 60


@dataclass(frozen=True, slots=True)
class Workload:
    requests: Callable[[Traces], Iterable[Request]]
    state_tokens: int = 0
    cache_factor: int = 1
    """The multiple of the usual cache's size that it has."""


def people(traces: Traces) -> Iterable[Request]:
    return chain(traces.agent(), traces.chats(per_hour=10), traces.questions(per_hour=2))


WORKLOADS = {
    "three agents": Workload(lambda traces: chain(*(traces.agent() for _ in range(3)))),
    "chats": Workload(lambda traces: chain(traces.chats(per_hour=120), traces.questions(per_hour=10))),
    "an agent and chats": Workload(people),
    "the same on a hybrid": Workload(people, HYBRID_STATE_TOKENS),
    "beside a batch of documents": Workload(lambda traces: chain(people(traces), traces.batch(4000))),
    "beside four samples of each": Workload(lambda traces: chain(people(traces), traces.batch(4000, samples=4))),
    "beside short rows, large cache": Workload(lambda traces: chain(people(traces), traces.batch(100)), cache_factor=10),
}


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--hours", type=float, default=HOURS)
    parser.add_argument("--cache-tokens", type=int, default=CACHE_TOKENS)
    given = parser.parse_args(arguments)
    table = Table("workload", *POLICIES, title="Prefill of agents and chats, over that with an unlimited cache (simulated)")
    rows = []
    for name, workload in WORKLOADS.items():
        runs = [compare(workload, Traces(seed, given.hours), given.cache_tokens) for seed in range(given.seeds)]
        rows.append([mean(ratios) for ratios in zip(*runs, strict=True)])
        table.add_row(name, *(f"{ratio:.2f}" for ratio in rows[-1]))
    table.add_row("geometric mean", *(f"{geometric_mean(column):.2f}" for column in zip(*rows, strict=True)))
    Console(width=128).print(table)


def compare(workload: Workload, traces: Traces, cache_tokens: int) -> list[float]:
    """Return each policy's cost of prefill, over that with an unlimited cache."""
    requests = sorted(workload.requests(traces), key=lambda request: request.at)
    usages = usages_of(requests, workload.state_tokens)
    least = replay(requests, usages, Lru(UNLIMITED, UNLIMITED))
    policies = (policy(workload.cache_factor * cache_tokens, MAX_CACHED_PREFIXES) for policy in POLICIES.values())
    return [replay(requests, usages, policy) / least for policy in policies]


def usages_of(requests: Sequence[Request], state_tokens: int) -> list[PrefixUsage]:
    """Describe the prefix that each request leaves. A token takes one byte."""
    history, numbers, usages = PromptHistory[str](), dict[str, int](), []

    def tokens_of(name: str, count: int) -> NDArray[np.int32]:
        return np.full(count, numbers.setdefault(name, len(numbers)), np.int32)

    for request in requests:
        beginning = tokens_of(request.beginning, request.beginning_tokens)
        rest = tokens_of(request.conversation, request.prompt_tokens - request.beginning_tokens)
        history.expire(request.at)
        reuse = history.record("caller", np.concatenate([beginning, rest]), request.at, HISTORY_SECONDS)
        tokens = request.prompt_tokens + request.answer_tokens
        usages.append(PrefixUsage(tokens, tokens + state_tokens, request.at, reuse))
    return usages


def replay(requests: Sequence[Request], usages: Sequence[PrefixUsage], policy: Policy) -> float:
    """Return the cost of what all requests but a batch's have to prefill."""
    cached, beginnings, nbytes, cost = dict[str, Prefix](), Counter[str](), 0, 0.0

    def remove(prefix: Prefix) -> int:
        policy.remove(cached.pop(prefix.conversation))
        beginnings[prefix.beginning] -= 1
        return prefix.usage.nbytes

    for request, usage in zip(requests, usages, strict=True):
        earlier = cached.get(request.conversation)
        found = request.beginning_tokens if beginnings[request.beginning] else 0
        if earlier is not None:
            found = min(earlier.usage.tokens, request.prompt_tokens)
            nbytes -= remove(earlier)
        if request.beginning != "batch":
            cost += prefill_cost(request.prompt_tokens) - prefill_cost(found)
        while cached and nbytes + usage.nbytes > policy.max_bytes:
            nbytes -= remove(policy.victim(Limit.BYTES, request.at))
        if len(cached) >= policy.max_entries:
            nbytes -= remove(policy.victim(Limit.ENTRIES, request.at))
        hits = earlier.hits + 1 if earlier else 0
        prefix = cached[request.conversation] = Prefix(request.conversation, request.beginning, usage, hits)
        policy.add(prefix)
        beginnings[request.beginning] += 1
        nbytes += usage.nbytes
    return cost
