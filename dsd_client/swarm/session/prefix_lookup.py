"""Asks every replica how much of a prompt it has cached. The client's own index does not outlast its restart."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from dsd_client.swarm.failover.timers import SIDE_CALL_SECONDS
from dsd_client.swarm.peers.contact import PeerName
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints, select_pipeline
from dsd_client.swarm.peers.stage import Names, Stage, names_of
from dsd_client.swarm.peers.transfer import activations_of, slow_links
from dsd_client.swarm.session.lane_link import PrefixCaching, caller_tag
from dsd_core.errors import DsdError
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.speculation.prefix_hashes import BLOCK
from dsd_core.wire.activations import activations_to_wire
from dsd_core.wire.codec import prefix_to_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_core.wire.versions import describe_request

CACHE_LOOKUP_MIN_TOKENS = 512
"""The prompt length from which the client waits for a prefix cache lookup. Such a prefill takes longer than a round trip."""
CACHE_LOOKUP_MIN_ROUND_TRIPS = 25
"""Stages are also asked about a shorter prompt if its predicted prefill time exceeds this, and the lookup's deadline."""


def is_worth_asking(stages: Sequence[Stage], tokens: int) -> bool:
    """Return whether a prefix cache lookup, which costs a round trip, is cheap compared with prefilling `tokens`."""
    computing = [curve.seconds(tokens) for stage in stages if (curve := stage.costs)]
    sending = [tokens * row_seconds for row_seconds in slow_links(stages).values()]
    seconds = max([*computing, *sending], default=0.0)
    round_trip = max(stage.round_trip for stage in stages)
    return tokens >= CACHE_LOOKUP_MIN_TOKENS or seconds > max(SIDE_CALL_SECONDS, CACHE_LOOKUP_MIN_ROUND_TRIPS * round_trip)


async def look_up(stages: Sequence[Stage], wishes: RouteConstraints, keeping: PrefixCaching) -> dict[Names, int]:
    """Return the fastest pipeline of `stages` for each cached length of `keeping.text`, with that length in tokens."""
    # Only hashes are sent, since most of these stages will not serve the request.
    beginning = await asyncio.to_thread(prefix_to_wire, keeping.text[: len(keeping.text) // BLOCK * BLOCK], is_expected=False)
    routes: dict[PeerName, tuple[Stage, ...]] = {}
    for stage in stages:  # A stage's tag depends on the pipeline around it.
        if stage.name not in routes:
            others = [each for each in stages if each is stage or set(each.span).isdisjoint(stage.span)]
            route = _pipeline_of(others, wishes)
            routes = dict.fromkeys(names_of(route), route) | routes
    asked = [(route, names_of(route).index(name)) for name, route in routes.items()]
    lengths = await asyncio.gather(*(_cached_tokens(route, index, keeping, beginning) for route, index in asked))
    cached, found = dict(zip(routes, lengths, strict=True)), dict[Names, int]()
    for length in sorted(set(lengths) - {0}):
        if route := _pipeline_of([stage for stage in stages if cached.get(stage.name, 0) >= length], wishes):
            found[names_of(route)] = min(length, len(keeping.text))
    return found


def _pipeline_of(stages: Sequence[Stage], wishes: RouteConstraints) -> tuple[Stage, ...]:
    with suppress(DsdError):
        return select_pipeline(stages, wishes=replace(wishes, serving=frozenset()))
    return ()


async def _cached_tokens(route: Sequence[Stage], index: int, keeping: PrefixCaching, beginning: stage_pb2.Beginning) -> int:
    request = describe_request()
    request.lookup.beginning.CopyFrom(beginning)
    request.lookup.caller_tag = caller_tag(keeping, route, index)
    request.lookup.activations = activations_to_wire(activations_of(route))
    request.lookup.keep = True
    request.lookup.disk_key = keeping.disk_key(route[index].peer)
    with suppress(DsdError), route[index].channel as channel, errors_of(f"the peer at {route[index].address}"):
        return (await stage_stub(channel).Describe(request, timeout=SIDE_CALL_SECONDS)).cached_tokens
    return 0
