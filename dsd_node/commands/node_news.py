"""Tells a volunteer what the swarm lacks, whether it needs this node, and what the node has done: one line for each change.

The same state goes into a file, for `dsd-node status` and the doctors.
"""

import asyncio
import logging
import math
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial

from dsd_core.address import Address
from dsd_core.errors import StorageFull, UsageError
from dsd_core.local_state.home_files import Phase
from dsd_core.local_state.node_files import STATE_FILE, NodeState
from dsd_core.local_state.totals import Totals
from dsd_core.membership.record import PeerRecord, Role, State
from dsd_core.network.private_json import write_json
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS
from dsd_core.reporting.missing_machines import machine_name, missed_machines
from dsd_core.reporting.swarm_news import SwarmNews
from dsd_core.waiting import describe_problem
from dsd_node.commands.standing import DRAFTING_MINUTES, with_drafter_standing, with_standing
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.phase import NodePhase

log = logging.getLogger(__name__)

MEMBERS_PER_ROUND = 20
"""A look at the swarm reads every record, so a larger swarm is looked at less often than once a round."""
SETTLE_SECONDS = 3.0
"""How long the node's use must stay the same to be told. It changes several times while neighbours move."""
FIRST_WORK_PAUSE_SECONDS, MAX_WORK_PAUSE_SECONDS = 10.0, 3600.0
"""The pause between two lines about the work doubles from the first to the second, since a busy node's never stops changing."""
WORK_WRITE_SECONDS = 10.0
"""The shortest time between two writes of the file if only the work has changed."""


def line_writer(config: NodeConfig, log_format: str, to_file: Callable[[str], None]) -> Callable[[str], None]:
    """Return the function that writes a line for the volunteer. In a JSON log, every line of stderr must be a record."""
    if log_format == "json":
        return log.info

    def say(text: str) -> None:
        to_file(text)
        if log.isEnabledFor(logging.INFO) and not config.json:
            _print_line(text)

    return say


async def follow_node(config: NodeConfig, status: NodeStatus, say: Callable[[str], None]) -> None:
    """Tell and publish the state of a node that listens, until cancelled."""
    assert status.listening
    address, peer = status.listening
    port = config.listen.port or address.port
    listen = Address("127.0.0.1" if config.listen.is_unspecified else config.listen.host, port)
    state, judged_layout = NodeState(str(listen), peer), None
    published, published_at = NodeState("", ""), -math.inf
    news, work_done, worked_at = NodeNews(say), (0, 0), -math.inf
    file = config.data_dir / STATE_FILE if config.data_dir else None
    try:
        while True:
            now, records, departed = asyncio.get_running_loop().time(), status.records(), status.departed()
            own = next((record for record in records if record.peer == peer), None)
            work = status.work()
            if (work.served_requests, work.computed_tokens) != work_done:
                work_done, worked_at = (work.served_requests, work.computed_tokens), now
            is_drafter = own is not None and own.role is Role.DRAFTER
            has_drafted = is_drafter and now - worked_at < 60 * DRAFTING_MINUTES
            layout = sorted(map(_place_of, records)), [each.record.peer for each in departed], has_drafted
            if layout != judged_layout:
                judge = partial(with_standing, state, own)
                if is_drafter:
                    judge = partial(with_drafter_standing, state, status.drafts_for, has_drafted=has_drafted)
                judged_layout, state = layout, await asyncio.to_thread(judge, records, departed)
            activity, problem = _activity(status, own), status.described_problem
            state = replace(state, activity=activity, problem=problem, work=_work(own) or state.work, fallback=status.fallback)
            state = replace(state, phase=_phase(status), is_sole_relay=status.is_sole_relay)
            state = replace(state, pause=status.pause.reason if status.pause else "")
            if own and status.phase in (NodePhase.SERVING, NodePhase.UNLOADED):  # Otherwise this node is the missing one.
                missed = missed_machines(own.holding, records, departed)
                news.tell(state, machine_name(missed[0].record) if missed else "", now)
            is_due = replace(state, work=published.work) != published or now - published_at >= WORK_WRITE_SECONDS
            if file and state != published and is_due:
                published, published_at = state, now
                with suppress(StorageFull, UsageError):  # The node warns of that for the files that matter.
                    await asyncio.to_thread(write_json, file, asdict(state))
            for _ in range(max(1, len(records) // MEMBERS_PER_ROUND)):
                await asyncio.sleep(config.round_seconds)
                if _phase(status) != state.phase:  # `dsd pause` and `dsd resume` wait for that.
                    break
    finally:
        if file:
            with suppress(OSError):
                file.unlink()


class NodeNews:
    """Turns a node's successive states into lines. Outages are told as `dsd up` tells them."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._outages = SwarmNews(say, self._say_ready, remedy_for_flapping="more machines would let the swarm do without it")
        self._state = NodeState("", "")
        self._has_told_model = False
        self._told_use = self._told_work = ""
        self._use_changed_at = self._work_due_at = 0.0
        self._work_pause = FIRST_WORK_PAUSE_SECONDS

    def tell(self, state: NodeState, missed_machine: str, now: float) -> None:
        """Take the state at `now` seconds, and the name of a machine that has left with layers that no other has."""
        if state.use != self._state.use:
            self._use_changed_at = now
        self._state = state
        if state.model:
            outage = None if state.is_ready else state.model
            self._outages.note({"outage": outage, "is_ready": state.is_ready, "missed_machine": missed_machine})
            self._outages.tell(now)
            if state.is_ready and not self._has_told_model:
                self._say_ready()
            self._has_told_model = True
        if state.is_ready and state.use != self._told_use and now - self._use_changed_at >= SETTLE_SECONDS:
            self._told_use = state.use
            self._say(f"this node: {state.use}")
        if state.work != self._told_work and now >= self._work_due_at:
            self._told_work, self._work_due_at = state.work, now + self._work_pause
            self._work_pause = min(2 * self._work_pause, MAX_WORK_PAUSE_SECONDS)
            self._say(f"served: {state.work}")

    def _say_ready(self) -> None:
        self._say(f"model: {self._state.model}")


def _place_of(record: PeerRecord) -> tuple[object, ...]:
    """Return the parts of a record on which a node's standing depends."""
    placement = record.placement
    moving = placement.reach, placement.next_span, placement.is_spare, placement.is_leaving, placement.better_split
    return record.peer, record.state, record.holding, *moving


def _phase(status: NodeStatus) -> Phase:
    if status.has_paused:
        return Phase.PAUSED
    if status.phase is NodePhase.LEAVING:
        return Phase.DRAINING
    if status.waits_for:
        return Phase.WAITING
    return Phase.SERVING if status.phase in (NodePhase.SERVING, NodePhase.UNLOADED) else Phase.LOADING


def _activity(status: NodeStatus, own: PeerRecord | None) -> str:
    if status.pause and status.phase is NodePhase.PAUSED:
        return f"paused; {status.pause.describe()}"
    if status.pause:
        return f"pausing; {describe_problem(status.pause.reason)}"
    if own is None or not own.holding.span:
        return f"waiting; {' '.join(status.waits_for.split())}" if status.waits_for else "starting"
    verbs = {NodePhase.SERVING: "serving", NodePhase.UNLOADED: "idle, and has unloaded", NodePhase.LEAVING: "handing over"}
    verb = verbs.get(status.phase, "draining" if own.state is State.DRAINING else "loading")
    span, is_reading = own.holding.span, status.read[1] > 0
    loaded, total = status.read if is_reading else status.progress
    what = "the draft model" if own.role is Role.DRAFTER else f"layers {span.start}:{span.stop} of"
    text = f"{verb} {what} {own.holding.model[:MAX_NAME_CHARACTERS]!r}"
    return f"{text}, {100 * loaded // total}%{' in memory' if is_reading else ''}" if total and verb == "loading" else text


def _work(own: PeerRecord | None) -> str:
    if own is None or not (machine := own.machine).served_requests:
        return ""
    return Totals(machine.served_seconds, machine.served_requests, machine.computed_tokens, machine.sent_bytes).describe()


def _print_line(text: str) -> None:
    with suppress(OSError):  # The node serves on if the reader of its output has gone.
        print(text, file=sys.stderr, flush=True)
