"""Routing by load: what each stage reported when it was probed, corrected by this client's own requests since then."""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from dsd_client.swarm.peers.contact import PeerName
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints, links_of
from dsd_client.swarm.peers.stage import Stage, names_of
from dsd_core.errors import NotCovered
from dsd_core.planning.routes.load import StageLoad, delay_seconds
from dsd_core.planning.routes.routing import fastest_pipeline
from dsd_core.speculation.costs import CostCurve

NEAR_TIE = 0.1
"""The share by which a busy stage's time is varied at random. Clients that see the same load then choose differently."""
MAX_CHANGES = 256
"""The changes of its own requests that the client remembers per stage. It needs those since the last probe."""
MAX_STAGES = 1024
"""The number of remembered stages beyond which those without a request are forgotten."""


class SwarmLoad:
    """One client's estimate of the load on each stage."""

    def __init__(self) -> None:
        self._own: dict[PeerName, deque[tuple[float, int]]] = {}
        """The times at which the number of this client's requests changed on each stage, with the new number."""

    def add(self, stages: Sequence[Stage]) -> Callable[[], None]:
        """Count a request on `stages` until the returned function is called."""
        if len(self._own) > MAX_STAGES:
            self._own = {name: changes for name, changes in self._own.items() if changes[-1][1]}
        self._change(names_of(stages), +1)
        return partial(self._change, names_of(stages), -1)

    def of(self, stage: Stage, tokens: int) -> StageLoad:
        """Return the load that a new request for `tokens` tokens of KV cache would meet."""
        said, changes = stage.description.load, self._own.get(stage.name, ())
        own_now = changes[-1][1] if changes else 0
        own_then = next((count for at, count in reversed(changes) if at <= stage.described_at), 0)
        requests = max(0, said.sessions + said.waiting - own_then) + own_now
        if not requests:
            return StageLoad()
        # Requests have come and gone since the probe, so whether the stage was full then does not say whether it is now.
        slots = said.sessions + (0 if said.waiting else said.free_tokens // max(1, tokens))
        is_full = 0 < slots <= requests
        running = slots if is_full else requests
        return StageLoad(running, requests - running, said.prefill_rows, is_full)

    def delay_seconds(self, stages: Sequence[Stage], tokens: int) -> float:
        """Return the seconds per round that other requests add on `stages`."""
        return sum(
            delay_seconds(self.of(each, tokens), each.costs or CostCurve(((1, each.node_seconds),)), each.prefill_row_seconds)
            for each in stages
        )

    def choose(
        self, fastest: tuple[Stage, ...], candidates: Sequence[Stage], wishes: RouteConstraints, tokens: int
    ) -> tuple[Stage, ...]:
        """Return the pipeline of `candidates` that is fastest under load. `fastest` is the one on an idle swarm."""
        if len(candidates) == len(fastest) or not self.delay_seconds(fastest, tokens):
            return fastest
        usable = [each for each in candidates if wishes.allow(each) and each.dtype is fastest[0].dtype]
        offers = {}
        for stage in usable:
            offer, busy = wishes.offer(stage), stage.offer.seconds + self.delay_seconds([stage], tokens)
            offers[stage] = replace(offer, seconds=offer.seconds - stage.offer.seconds + busy * random.uniform(1, 1 + NEAR_TIE))
        try:
            return fastest_pipeline(offers, fastest[0].description.num_layers, links_of(usable), wishes.strikes_among(usable))
        except NotCovered:
            return fastest

    def _change(self, names: Sequence[PeerName], by: int) -> None:
        now = asyncio.get_running_loop().time()
        for name in names:
            changes = self._own.setdefault(name, deque(maxlen=MAX_CHANGES))
            changes.append((now, (changes[-1][1] if changes else 0) + by))
