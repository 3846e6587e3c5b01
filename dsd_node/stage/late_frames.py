"""A stage's side of late inputs: it starts an announced frame, and uses the result if the frame arrives with the same inputs.

    announcement --> planned, and the worker waits --inputs from a link--> computing --the frame, with those inputs--> result
                                   \\--any other job, or the frame itself--> nothing computed --> the ordinary path

So a link only ever saves time. The client's side is in `dsd_core/speculation/send_ahead.py`.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from dsd_core.speculation.frames import Frame, FrameAhead, Lateness
from dsd_core.speculation.stage_tree import StageTree
from dsd_core.wire.hidden import HiddenStates
from dsd_core.wire.v1.stage_pb2 import LateInputsReport
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.late_inputs import LinkedSession
from dsd_engine.model.replay import to_replay
from dsd_node.stage.batch import Awaited, Computed, QueuedFrame
from dsd_node.stage.late_tally import LateTally, Obstacle
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session_options import SessionOptions
from dsd_node.stage.worker_links import WorkerLinks

MAX_OVERTAKEN_FRAMES = 3
"""A link counts as broken once so many frames in a row have arrived before the inputs that it should have brought."""


@dataclass(slots=True)
class _Started:
    queued: QueuedFrame
    awaited: Awaited


class LateFrames:
    """Computes at most one frame of a session ahead, and only while the session is alone on the stage."""

    def __init__(
        self, scheduler: Scheduler, kv_cache: SessionKvCache, options: SessionOptions, matcher: Matcher | None,
        links: WorkerLinks | None,
    ) -> None:  # fmt: skip
        self._scheduler = scheduler
        self._kv_cache = kv_cache
        self._options = options
        self._matcher = matcher
        self._links = links
        self._started: _Started | None = None
        self._confirmed: tuple[Frame, asyncio.Future[Computed | None]] | None = None
        self._has_voided = False
        """Whether the latest pass was void. What it has fed to the next frame is then on the links, and would void that too."""
        self._overtaken = 0
        self._is_decoding = False
        self._tally = LateTally()
        self._obstacle: Obstacle | None = None
        """Why the next frame has no late inputs, if it turns out to have none."""
        self._begin_request()

    def lateness(self, tree: StageTree) -> Lateness:
        """Return whether the session's next frame could be computed from late inputs."""
        if self._options.ring is None:
            has_images = bool(self._options.images)
            self._obstacle = LateInputsReport.OBSTACLE_IMAGES if has_images else LateInputsReport.OBSTACLE_NOT_REQUESTED
        elif self._route() is None:
            self._obstacle = LateInputsReport.OBSTACLE_NO_LINK
        elif not self._scheduler.is_alone(tree):
            self._obstacle = LateInputsReport.OBSTACLE_OTHER_SESSIONS
        else:
            self._obstacle = LateInputsReport.OBSTACLE_NOT_ANNOUNCED
            return Lateness.POSSIBLE
        return Lateness.IMPOSSIBLE

    def target_for(self, frame: Frame) -> LinkedSession | None:
        """Return where the last stage sends the next tokens after an ordinary frame, if it does."""
        route = self._route() if frame.feeds_next and self._scheduler.span.ends else None
        return route[1] if route else None

    def begin(self, tree: StageTree, ahead: FrameAhead) -> bool:
        """Plan an announced frame, and let the worker wait for its inputs. Return False if that cannot be done now."""
        if self._obstacle == LateInputsReport.OBSTACLE_NOT_ANNOUNCED:
            self._obstacle = LateInputsReport.OBSTACLE_MISSED
        route = self._route()
        follows_void, self._has_voided = self._has_voided, False
        if route is None or follows_void or self._started is not None or not self._scheduler.is_alone(tree):
            return False
        needs_preparation = tree.held + ahead.rows > self._kv_cache.capacity or to_replay(self._kv_cache, ahead.parent)
        frame, taps = self._options.taps.resolve(ahead.frame())
        if needs_preparation or not tree.is_alive(ahead.parent) or not tree.register_predicted(*frame.nodes):
            return False
        loop = asyncio.get_running_loop()
        source, target = route
        awaited = Awaited(source, ahead.end_tokens, loop.create_future())
        queued = QueuedFrame(
            tree, self._kv_cache, frame, None, self._options.rule, self._matcher, loop.create_future(), taps,
            awaited=awaited, feeds=target,
        )  # fmt: skip
        queued.result.add_done_callback(partial(_on_result, awaited))
        self._started = _Started(queued, awaited)
        self._scheduler.compute_ahead(queued)
        return True

    async def settle(self, tree: StageTree, frame: Frame, hidden: HiddenStates | None, upstream: Lateness) -> None:
        """Keep the started pass if it is that of an arriving frame, or else void it. Call this right before `tree.register`."""
        if self._started is not None:
            await self._keep_or_void(self._started, tree, frame, hidden, upstream)
        if frame.nodes:
            self._count(frame)

    async def _keep_or_void(
        self, started: _Started, tree: StageTree, frame: Frame, hidden: HiddenStates | None, upstream: Lateness
    ) -> None:
        was_waiting = not started.awaited.inputs.done()
        if was_waiting:
            self._scheduler.release_waiting(started.queued)
        inputs = await started.awaited.inputs
        self._started = None
        has_shape = _shape(frame) == _shape(started.queued.frame)
        if has_shape and inputs is not None and _are_equal(inputs, frame, hidden):
            self._overtaken = 0
            tree.fill_predicted(frame)
            self._confirmed = frame, started.queued.result
            return
        self._has_voided = inputs is not None
        tree.drop_predicted(was_computed=self._has_voided)
        was_sent = self._scheduler.span.starts or upstream is Lateness.USED
        if has_shape and was_waiting and inputs is None and was_sent:
            self._note_overtaken(started.awaited.source)

    def take(self, frame: Frame) -> "Coroutine[Any, Any, Computed | None] | None":
        """Return the result of a frame whose pass was kept, or None for any other frame."""
        if self._confirmed is None or self._confirmed[0] is not frame:
            return None
        (_, result), self._confirmed = self._confirmed, None
        return _result_of(frame, result)

    def close(self) -> None:
        started, self._started, self._confirmed = self._started, None, None
        if started is not None:
            self._scheduler.release_waiting(started.queued)

    def _count(self, frame: Frame) -> None:
        """Add a decode frame to the tally of its answer. A chat that keeps its session open follows it with another prompt."""
        was_decoding = self._is_decoding
        self._is_decoding = frame.nodes[0].wants_verdict
        if was_decoding and not self._is_decoding:
            self._tally = LateTally()
            self._begin_request()
        if not self._is_decoding or self._obstacle is None or self._links is None:
            return
        self._links.latest_answer = self._tally
        if self._confirmed is not None and self._confirmed[0] is frame:
            self._tally.add_late_frame()
            self._obstacle = LateInputsReport.OBSTACLE_NOT_ANNOUNCED
        else:
            self._tally.add_ordinary_frame(self._obstacle)

    def _begin_request(self) -> None:
        """Have the links made, tested or moved during the prefill."""
        ring = self._options.ring
        if ring is None or self._links is None:
            return
        self._links.review(ring.target_paths, ring.target)
        if ring.source != ring.target:
            self._links.review((), ring.source)

    def _route(self) -> tuple[LinkedSession, LinkedSession] | None:
        """Return the links from which inputs come and to which results go, or None while one is lacking."""
        ring = self._options.ring
        if ring is None or self._links is None:
            return None
        source, target = self._links.link_to(ring.source), self._links.link_to(ring.target)
        if target is None:
            self._links.want(ring.target_paths, ring.target)
        if source is None:
            self._links.want((), ring.source)
        if source is None or target is None:
            return None
        return LinkedSession(source, ring.session_id), LinkedSession(target, ring.session_id)

    def _note_overtaken(self, source: LinkedSession) -> None:
        self._overtaken += 1
        if self._overtaken >= MAX_OVERTAKEN_FRAMES and self._links is not None and self._options.ring is not None:
            self._overtaken = 0
            self._links.report_broken(self._options.ring.source, source.link)


async def _result_of(frame: Frame, result: "asyncio.Future[Computed | None]") -> Computed | None:
    computed = await result
    if computed is not None:
        computed.frame, computed.is_late = frame, True
    return computed


def _on_result(awaited: Awaited, result: "asyncio.Future[Computed | None]") -> None:
    """End the wait of a frame without inputs. Its error matters only if the frame arrives, and is then raised again."""
    if not result.cancelled():
        result.exception()
    if not awaited.inputs.done():
        awaited.inputs.set_result(None)


def _shape(frame: Frame) -> tuple[object, ...]:
    """Return all that a frame's passes depend on, besides its inputs."""
    rows = [(row.id, row.parent, row.wants_verdict) for row in frame.nodes]
    return rows, frame.keep, frame.head_depth, frame.skips_refuted


def _are_equal(late: tuple[Sequence[int], HiddenStates | None], frame: Frame, hidden: HiddenStates | None) -> bool:
    tokens, states = late
    return list(tokens) == [row.token for row in frame.nodes] and states == hidden
