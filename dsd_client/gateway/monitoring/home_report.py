"""Reports the swarm's state to `dsd up`, for the terminal and for `dsd status`."""

import asyncio
from collections.abc import Sequence
from typing import Any

from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.monitoring.drafts import drafts_of
from dsd_client.gateway.monitoring.swarm_view import projector_download
from dsd_core.cli.events import Events
from dsd_core.errors import DsdError, Refused
from dsd_core.local_state.home_files import Phase
from dsd_core.membership.record import PeerRecord, State
from dsd_core.planning.partition.leaving import can_do_without
from dsd_core.reporting.better_split import describe_better_split
from dsd_core.reporting.missing_machines import (
    describe_departure,
    describe_machine,
    gone_from,
    machine_name,
    missed_machines,
)

POLL_SECONDS = 1.0


class HomeReport:
    """Emits a `swarm` event for the default model whenever its content changes."""

    def __init__(self, gateway: Gateway, events: Events) -> None:
        self._gateway = gateway
        self._events = events
        self._layout: object = None
        """The machines and their layers, as `_capacity` last saw them."""
        self._capacity: dict[str, Any] = {}

    async def run(self) -> None:
        """Raises Refused once a guest is revoked, which ends its `dsd up`. On a member, the node does that."""
        last, controls = None, self._gateway.config.controls
        while True:
            try:
                if not self._gateway.waiting and (report := await self._report()) != last:
                    last = report
                    self._events.emit("swarm", **report)
            except DsdError as error:  # Any other means that there is no model for now, which other events report.
                if isinstance(error, Refused) and controls and controls.machine()["state"] == Phase.USING:
                    self._gateway.expulsion = str(error)
                    raise
            await asyncio.sleep(POLL_SECONDS)

    async def _report(self) -> dict[str, Any]:
        served = self._gateway.router.default
        client, shape = served.client, served.client.target.shape
        with served.in_use():
            listing = await client.listing(follow=True)
            outage = listing.outage(shape)
            is_ready = listing.is_ready(shape) and outage is None
            layout = shape, is_ready, sorted(map(_place_of, listing.records))
            if layout != self._layout:  # Asking for the context length probes the stages.
                self._layout, self._capacity = layout, {
                    "context_length": await client.context_length() if is_ready else None,
                    "context_limits": _context_limits(listing.holders(shape)),
                    "needed": await asyncio.to_thread(_needed_peers, listing.records) if is_ready else [],
                }
        missed = missed_machines(shape, listing.records, listing.departed)
        return {
            "is_ready": is_ready,
            "outage": outage,
            "silence": listing.silence,
            "departed": {each.record.peer: describe_departure(each) for each in gone_from(shape, listing.departed)},
            "missed_machine": machine_name(missed[0].record) if missed else None,
            "model_context_length": shape.max_positions,
            "draft_model": client.drafter_name if client.has_draft_model else None,
            "drafts": drafts_of(client, self._gateway.metrics.recent),
            "projector_download": projector_download(client),
            "whole_copies": _whole_copies(listing.holders(shape)),
            "better_split": describe_better_split(listing.holders(shape)),
            **self._capacity,
        }


def _place_of(record: PeerRecord) -> tuple[str, int, int, int, bool]:
    span = record.holding.span
    return record.peer, span.start, span.stop, record.capacity.total_positions, record.state is State.SERVING


def _context_limits(records: Sequence[PeerRecord]) -> dict[str, int]:
    """Return the tokens of the longest request that each stage admits, by a description of its machine."""
    stages = (record for record in records if record.capacity.total_positions and not record.placement.is_spare)
    return {describe_machine(record): record.capacity.context_tokens for record in stages}


def _whole_copies(records: Sequence[PeerRecord]) -> int:
    """Return the number of machines if each of them serves all layers, or else 0."""
    is_unsplit = all(len(each.holding.span) == each.holding.num_layers and each.state is State.SERVING for each in records)
    return len(records) if is_unsplit else 0


def _needed_peers(records: tuple[PeerRecord, ...]) -> list[str]:
    """Return the machines without which the model would stop."""
    return [record.peer for record in records if not can_do_without(records, record.peer)]
