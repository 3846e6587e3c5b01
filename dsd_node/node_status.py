"""A node's status: its phase, the cause of its wait, its loading progress, and any problem that makes it useless."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from dsd_core import waiting
from dsd_core.address import Address
from dsd_core.cli.events import Events
from dsd_core.errors import DsdError
from dsd_core.local_state.totals import Totals
from dsd_core.membership.departures import Departure
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import ModelIdentity, PeerRecord
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.waiting import Reason
from dsd_engine.model.load_attempt import LoadAbandoned
from dsd_node.limits.pause_policy import Pause
from dsd_node.node_config import NodeConfig
from dsd_node.phase import NodePhase

log = logging.getLogger(__name__)

Result = TypeVar("Result")

PROGRESS_SECONDS = 1.0
"""The shortest interval between two `loading` or `reading` events."""
SERVING_PHASES = (NodePhase.SERVING, NodePhase.DRAINING, NodePhase.UNLOADED, NodePhase.LEAVING)
"""The phases whose time a node counts as given."""


class NodeStatus:
    """The state of one node process, for its log, its JSON events and its peer record. Any thread may read it."""

    def __init__(self, config: NodeConfig) -> None:
        self._waits = config.wait
        # Scripts read the first line that `start --json` prints as the ready message, so only --wait adds others.
        self._events = Events(as_json=config.json and config.wait)
        self._phase, self._phase_began_at = NodePhase.STARTING, time.monotonic()
        self._served_seconds = 0.0
        """The time in SERVING_PHASES before the present phase."""
        self.earlier_totals = Totals()
        """The node gave these totals in its earlier runs."""
        self.work: Callable[[], Totals] = Totals
        """Returns the requests, tokens and bytes of this run."""
        self.downloaded_at = -math.inf
        """When a load last reported progress. A wake has nothing to download, so its reports do not count."""
        self.progress = (0, 0)
        """The loaded and total bytes of the span that is being loaded, or (0, 0)."""
        self.read = (0, 0)
        """The progress of the weights from the disk into memory."""
        self.fell_back_to_toy = False
        """Whether the toy model was chosen for want of another, and the user has not been warned yet."""
        self.abandoned_layers: range | None = None
        """A span whose load should stop at its next progress report."""
        self.pause: Pause | None = None
        """Why the node is pausing or paused. Like a stop signal, a pause may begin in any phase."""
        self.pausing = asyncio.Event()
        """The event that is set while there is a `pause`."""
        self.has_paused = False
        """Whether the node has freed its memory for `dsd pause`."""
        self.is_sole_relay = False
        self.drafts_for: ModelIdentity | None = None
        """The swarm's model that a drafter node was found to suit."""
        self.waits_for = ""
        """The reason why the current step of the start waits."""
        self.fallback = ""
        """The `fallback_note` for the node's build and model."""
        self.lacks_gpu_memory = False
        """Whether other programs hold GPU memory that the loaded span would gain from."""
        self.has_loaded = False
        """Whether the node has loaded a span since the process started."""
        self.records: Callable[[], list[PeerRecord]] = list
        self.departed: Callable[[], list[Departure]] = list
        """The swarm's live members, including this node, and those that have left. Only the event loop may call these."""
        self.listening: tuple[Address, PeerId] | None = None
        """The node's address and id, once it has joined its swarm."""
        self._reported_at = -math.inf
        self._lacks_hub = False
        self._problem = self._problem_message = ""
        self.on_switch: Callable[[], None] = lambda: None
        """The callback for when this node has switched the swarm that it founded."""

    @property
    def phase(self) -> NodePhase:
        """The node's phase, which only `Node` changes."""
        return self._phase

    @phase.setter
    def phase(self, phase: NodePhase) -> None:
        self._served_seconds = self._seconds_served()
        self._phase, self._phase_began_at = phase, time.monotonic()

    def _seconds_served(self) -> float:
        return self._served_seconds + (time.monotonic() - self._phase_began_at if self._phase in SERVING_PHASES else 0.0)

    def totals(self) -> Totals:
        """Return what the node has given in this run and all earlier ones."""
        return self.earlier_totals + self.work() + Totals(served_seconds=round(self._seconds_served()))

    @property
    def problem(self) -> str:
        """The Reason why this node is of no use to its swarm, or "" if none is known."""
        if self.pause:
            return self.pause.reason
        return self._problem or (Reason.HUB if self._lacks_hub else "")

    @property
    def stated_problem(self) -> str:
        """The `problem`, or else the Reason why the node serves worse than it could."""
        return self.problem or (Reason.GPU_MEMORY if self.lacks_gpu_memory else "")

    @property
    def described_problem(self) -> str:
        """The `stated_problem` in words. Only this node knows why it does not serve its host's model."""
        is_left_behind = self.stated_problem in (Reason.CANNOT_FOLLOW, Reason.NOT_FOLLOWING)
        return self._problem_message if is_left_behind else waiting.describe_problem(self.stated_problem)

    async def retry(self, attempt: Callable[[], Awaitable[Result]], always_after: tuple[type[DsdError], ...] = ()) -> Result:
        """Run one step of the start. Repeat it after these errors, and with --wait after any whose reason may pass."""
        try:
            return await waiting.retry(attempt, self._on_failed_attempt, (DsdError,) if self._waits else always_after)
        finally:
            self._lacks_hub, self.progress, self.waits_for = False, (0, 0), ""
            self.read = (0, 0)

    def _on_failed_attempt(self, reason: Reason, message: str) -> None:
        if self.abandoned_layers is not None or self.pause:  # A load that gets nothing reports no progress either.
            raise LoadAbandoned
        self.report_waiting(reason, message)

    def report_listening(self, address: Address, peer: PeerId, token: JoinToken) -> None:
        self.listening = address, peer
        self._events.emit("listening", address=str(address), peer_id=peer, join=token.encode())

    def report_waiting(self, reason: Reason, message: str) -> None:
        self._lacks_hub, self.waits_for = reason is Reason.HUB, message
        self._events.waiting(reason, message)

    def report_progress(self, layers: range, loaded: int, total: int) -> None:
        """Record the progress of a load, in bytes. It is called by the loading thread, and may raise LoadAbandoned."""
        if layers == self.abandoned_layers or self.pause:
            raise LoadAbandoned
        if self._lacks_hub and loaded <= self.progress[0]:
            return  # A retry first counts what it already has, even while the hub is away.
        self._lacks_hub, self.progress = False, (loaded, total)
        if self.phase is not NodePhase.WAKING:
            self.downloaded_at = time.monotonic()
        self._emit_progress("loading", layers, loaded, total)

    def report_reading(self, layers: range, loaded: int, total: int) -> None:
        """Record how many bytes of a stored span are in memory. It is called by the loading thread."""
        self.read = loaded, total
        self._emit_progress("reading", layers, loaded, total)

    def _emit_progress(self, event: str, layers: range, loaded: int, total: int) -> None:
        if (now := time.monotonic()) >= self._reported_at + PROGRESS_SECONDS:
            self._reported_at = now
            self._events.emit(event, layers=[layers.start, layers.stop], loaded_bytes=loaded, total_bytes=total)

    def report_loaded(self) -> None:
        """Warn of the toy model only now, so that a start that fails prints nothing but its error."""
        self.has_loaded = True
        if self.fell_back_to_toy:
            self.fell_back_to_toy = False
            advice = "try --model smollm2, or --join HOST to volunteer in a swarm"
            log.warning("no --model was given and no peer names one, so this node serves the toy model; %s", advice)

    def report_unloaded(self) -> None:
        log.info("the layers are unloaded until the next request")
        self._events.emit("unloaded")

    def report_pausing(self, pause: Pause) -> None:
        self.pause = pause
        self.pausing.set()
        log.info("pausing: %s", waiting.describe_problem(pause.reason))
        self._events.emit("pausing", reason=pause.reason)

    def report_paused(self, pause: Pause) -> None:
        """Record that the node's memory is free, or that the pause now has another reason or end."""
        if self.has_paused and pause.reason is not Reason.PAUSED:
            self._events.emit("resumed")
        self.pause, self.has_paused = pause, pause.reason is Reason.PAUSED
        if self.has_paused:
            log.info("paused: %s", pause.describe())
            self._events.emit("paused", message=pause.describe())
        else:
            self.report_waiting(pause.reason, pause.describe())

    def report_resumed(self) -> None:
        self.pause = self.abandoned_layers = None
        self.has_paused, self.waits_for = False, ""
        self.pausing.clear()
        self._waits = True  # Nobody may be there to start it again if its peers are off.
        self._events.emit("resumed")

    def report_second_model(self, **fields: object) -> None:
        """Tell the launcher which second node to run. Without a `model`, it runs none."""
        self._events.emit("second_model", **fields)

    def report_sole_relay(self, *, is_sole: bool) -> None:
        self.is_sole_relay = is_sole
        self._events.emit("relay", is_sole=is_sole)

    def report_switch(self, model: str) -> None:
        """Record that the swarm, which this node founded, has switched to `model`."""
        self._events.emit("switched", model=model)
        self.on_switch()

    def report_expelled(self) -> None:
        """Record that the node ends because the swarm no longer admits it, so that nothing starts it again."""
        self._events.emit("expelled")

    def report_problem(self, reason: Reason, message: str) -> None:
        """Record why this node is useless. It is logged once, however the message changes."""
        self._problem_message = message
        if reason != self._problem:
            self._problem = reason
            log.warning("%s", message)
            self._events.emit("problem", reason=reason, message=message)

    def clear_problem(self) -> None:
        if self._problem:
            self._problem = ""
            self._events.emit("problem", reason="", message="")
