"""The session state machine of speculative decoding: it consumes events and returns actions.

              Ask                         Finish
    idle ------------> answering --------------------> idle        every Ask may name a longer, or another, prompt
                        |     ^
      LaneLost, or late |     | LaneOpened, or a late verdict      the client holds the tokens: it can rebuild any lane
                        v     |
                     without a lane

The stages are idle until `step` returns, so it only commits tokens and fills the next frame by the standing plan. `settle` then
learns from the step and plans anew, while that frame is being computed.

Invariants:
1. A draft token commits if and only if it equals the target's own choice at its position, or relaxed acceptance,
   which is opt-in, tolerates the difference. The late rule makes the tip
   wait for verdicts below it: nothing is committed meanwhile, so nothing is ever retracted.
2. Verdicts may arrive in any order, from any lane and more than once; tokens commit in order. Only those that a node
   streams ahead must arrive in order.
3. The tip, once unsent, goes out with the next frame. A policy may delay it only to put drafts behind it.
   The tip and every draft request a verdict from each lane that receives them, so any remaining lane can continue.
   While the leading lane decodes ahead (`ahead/`), it supplies each tip itself, and the policy rests.
4. For the same state, the same event gives the same actions. Nothing here reads a clock, draws a number or logs.
"""

from collections.abc import Mapping, Sequence

from dsd_core.errors import PromptTooLong, UsageError
from dsd_core.speculation.acceptance.acceptance import Acceptance, Exact, RelaxedDraft
from dsd_core.speculation.acceptance.evidence import After, LateRule
from dsd_core.speculation.acceptance.gain import Gain
from dsd_core.speculation.ahead.streamed_runs import StreamedRuns
from dsd_core.speculation.counts import Counts
from dsd_core.speculation.drafting.builder import DraftBuilder
from dsd_core.speculation.drafting.draft_cache import DraftCacheView
from dsd_core.speculation.drafting.guide import Guide
from dsd_core.speculation.events import (
    Action,
    Ask,
    CommittedToken,
    Draft,
    Drafted,
    Emit,
    Event,
    Finish,
    FinishReason,
    HeadDrafted,
    Judged,
    LaneDescribed,
    LaneDraining,
    LaneLost,
    LaneOpened,
    LanePrefilled,
    LaneWaiting,
    Origin,
    RunProgress,
    Send,
    Stop,
    Tick,
    VerdictsArrived,
)
from dsd_core.speculation.frames import Frame, HeadDrafts, Lateness, Verdict, split_into_frames
from dsd_core.speculation.ids import ROOT, DraftId, LaneId, TokenId, TreeTokenId
from dsd_core.speculation.lane import CATCH_UP_LAG, Lane
from dsd_core.speculation.lanes import Lanes
from dsd_core.speculation.prefix import Trunk, common_prefix
from dsd_core.speculation.schedules.policy import Lookahead, Propose, Verify, View
from dsd_core.speculation.session_state import Completion, DraftRequest
from dsd_core.speculation.session_state import SessionConfig as SessionConfig
from dsd_core.speculation.tree import TokenTree, TreeToken


class Session:
    """One conversation with one target. Call `step` with each event, and perform the actions in order.

    `deadline` is when the next Tick is due at the latest, None while nothing is awaited from any lane.
    """

    def __init__(
        self,
        policy: Lookahead,
        config: SessionConfig,
        acceptance: Acceptance | None = None,
        draft_cache: DraftCacheView | None = None,
        guide: Guide | None = None,
    ) -> None:
        """Create an idle session.

        `draft_cache` learns from every verdict and, if there is no drafter, supplies drafts synchronously. `guide` drafts the
        tokens that a grammar forces and filters out drafts that it forbids.
        """
        self.config = config
        self.tree = TokenTree()
        self.counts = Counts()
        self._policy = policy
        self.acceptance = None if isinstance(acceptance, Exact) else acceptance
        """The relaxed acceptance that answers Judge actions, or None in exact mode."""
        self._gain = Gain()
        self._draft_cache = draft_cache
        self._guide = guide
        self._builder = DraftBuilder(self.tree, self.counts, draft_cache, guide)
        self._chain_lanes: set[LaneId] = set()
        """The lanes whose stages prefer chains of drafts to trees."""
        self._lanes = Lanes(self.tree, serving=config.lanes, standby=config.standby, round_seconds=config.round_seconds)
        self._runs = StreamedRuns(self.tree, self._lanes, self.counts, config, draft_cache)
        self._leading: Lane | None = None
        self._serving: tuple[Lane, ...] = ()
        self._capacity = config.capacity
        """The KV capacity of the smallest serving lane."""
        self._drafting: DraftRequest | None = None
        self._next_draft = DraftId(1)
        self._completion: Completion | None = None
        self._wake_at: float | None = None
        """The latest time at which the policy must be called again."""
        self._decided: list[tuple[Sequence[TreeToken], TreeToken]] = []
        """The drafts and the committed token of each position that is not settled yet."""
        self._unsettled: View | None = None
        """The policy's view in the last step, until that is settled."""

    @property
    def answering(self) -> bool:
        return self._completion is not None

    @property
    def leading(self) -> LaneId | None:
        """The id of the current or most recent leading lane."""
        return self._leading.id if self._leading is not None else None

    @property
    def lanes_serving(self) -> int:
        """The number of lanes that are serving; 0 while all are lost or overdue."""
        return len(self._lanes.serving())

    @property
    def has_serving_lane(self) -> bool:
        """Whether `lanes_serving` is above 0. This is cheaper to compute."""
        return self._lanes.any_serving()

    @property
    def lacks_lane(self) -> bool:
        """Whether a request is running with fewer lanes than it wants, not counting those that are draining or overdue."""
        return self.answering and self._lanes.staying < self.config.lanes + self.config.standby

    @property
    def has_staying_lane(self) -> bool:
        return self._lanes.staying > 0

    @property
    def is_relaxing_suspended(self) -> bool:
        """Whether acceptance is exact for now, because relaxed drafts have cost more round trips than they saved.

        A plug-in's rule is never suspended.
        """
        return self.acceptance is not None and self.acceptance.rule is None and not self._gain.pays

    @property
    def deadline(self) -> float | None:
        if not self._is_timed:
            return None
        if not self.config.has_timeouts:
            return self._wake_at
        return min((time for time in (self._lanes.deadline, self._wake_at) if time is not None), default=None)

    @property
    def _is_timed(self) -> bool:
        return self._completion is not None and self._completion.paused_at is None

    def computed_prefix(self, lane_id: LaneId) -> tuple[TreeTokenId, Sequence[TokenId]]:
        """Return the committed prefix that is known to be in a lane's KV caches, as (lane-local id of its end, tokens)."""
        lane = self._lanes.get(lane_id)
        return lane.computed_prefix(self.tree) if lane is not None else (ROOT, ())

    def computed_tokens(self, lane_id: LaneId) -> int:
        """Return the length of `computed_prefix`, without copying it."""
        lane = self._lanes.get(lane_id)
        return lane.computed_tokens(self.tree) if lane is not None else 0

    def prefilled_tokens(self) -> int | None:
        """Return how many tokens the furthest lane has prefilled, or None unless the answer waits for a prefill."""
        if self._completion is None:
            return None
        if not self._completion.begun:
            return self.furthest_prefill
        serving = self._lanes.serving()
        return None if not serving or serving[0].answered else serving[0].prefilled_tokens(self.tree)

    @property
    def furthest_prefill(self) -> int:
        """The most tokens that an open lane has cached or prefilled, also after a failover in mid-answer."""
        return max((lane.prefilled_tokens(self.tree) for lane in self._lanes.all), default=0)

    def report(self) -> Mapping[str, float]:
        """Return the policy's estimates and plan, for a request's statistics."""
        return self._policy.report()

    def drafter_note(self) -> str:
        """Return why the latest request hardly asked the drafter, or "" if it did or there is none."""
        return self._policy.drafter_note() if self.config.asks_drafter else ""

    def settle(self) -> None:
        """Learn from the last step, and plan the next. If nobody calls this, the next step does, with the same result."""
        view, self._unsettled = self._unsettled, None
        self._judge_drafts()
        if self._draft_cache is not None:
            self._draft_cache.settle()
        if view is not None:
            self._policy.settle(view)

    def step(self, event: Event, now: float) -> list[Action]:
        """Apply an event and return the actions to perform. Raises PromptTooLong, UsageError or ProtocolError."""
        if self._unsettled is not None or self._decided:
            self.settle()
        actions: list[Action] = []
        match event:
            case VerdictsArrived(run=RunProgress() as progress):
                actions += self._runs.take(event, progress, self._completion, self._advance, now)
            case VerdictsArrived():
                self._take_verdicts(event, now)
            case Drafted():
                self._add_drafts(event, now)
            case HeadDrafted():
                if (lane := self._lanes.get(event.lane)) is not None:
                    self._take_head_drafts(lane, event.drafts)
            case Judged():
                self._take_ruling(event, now)
            case Ask():
                self._ask(event)
            case LaneOpened():
                self._lanes.opened(event)
                if event.costs.prefers_chains:
                    self._chain_lanes.add(event.lane)
                self._policy.on_advertised(event.lane, event.costs)
            case LaneDescribed():
                self._policy.on_advertised(event.lane, event.costs)
                return []
            case LaneLost():
                self._lanes.lost(event.lane)
                if self._guide is not None and self.answering:  # If the grammar is at fault, every lane would fail.
                    self._guide.require_continuation(self.tree)
            case LaneDraining():
                if (lane := self._lanes.get(event.lane)) is not None:
                    lane.draining = True
            case LaneWaiting():
                self._lanes.wait_for_capacity(event.lane, now)
            case LanePrefilled():
                self._lanes.note_prefill(event, now)
            case Stop():
                return self._finish(event.reason)
            case Tick():
                actions += self._lanes.mark_overdue(now) if self._is_timed and self.config.has_timeouts else []
        return actions + self._proceed(now)

    # -- events --------------------------------------------------------------------------------------------------------

    def _ask(self, ask: Ask) -> None:
        if self._completion is not None:
            raise UsageError("the session is still answering", "wait for its end or stop it first")
        if not ask.tokens:
            raise UsageError("the prompt is empty", "write at least one token")
        if ask.max_new_tokens < 0:
            raise UsageError(f"max_new_tokens is {ask.max_new_tokens}", "it must be at least 0")
        self._check_capacity(len(ask.tokens), ask.max_new_tokens)
        # The last prompt token is always added anew, so that its verdict is requested.
        shared = min(common_prefix(self.tree.tokens, ask.tokens), len(ask.tokens) - 1)
        self.tree.rewind(shared)
        self.tree.extend(ask.tokens[shared:])
        if self._draft_cache is not None:
            self._draft_cache.read(self.tree.tokens)
        if self._guide is not None:
            self._guide.begin()
        self.counts.prompt_tokens, self.counts.cached_tokens = len(ask.tokens), 0
        for lane in self._lanes.all:
            lane.match_cached_prefix(self.tree)
        self._lanes.clear_in_flight()
        self._completion = Completion(ask.max_new_tokens, ask.end_tokens, cached=len(ask.tokens))
        if ask.max_new_tokens == 0:
            self._completion.finish_reason = FinishReason.LENGTH
        self._builder.last_position = self.tree.tip.position + ask.max_new_tokens
        if self.acceptance is not None and not ask.is_exact:
            self._completion.relaxed = LateRule(
                self.acceptance,
                self.tree,
                # The last token is never drafted: the final verdict supplies it.
                is_last=lambda draft: draft.token in ask.end_tokens or self._builder.is_last(draft),
                is_awaited=self._lanes.is_verifying,
                may_branch=self.config.draft_slack > 0,
                zones=ask.zones,
            )

    def _check_capacity(self, prompt: int, new: int) -> None:
        limit = self.config.capacity - self.config.draft_slack
        if prompt + new > limit:
            raise PromptTooLong(
                f"the prompt has {prompt} tokens and the completion may have {new}, but the context length is {limit}",
                "shorten the prompt, or ask for fewer tokens",
            )

    def _add_drafts(self, drafted: Drafted, now: float) -> None:
        request = self._drafting
        if request is None or drafted.request != request.id:
            return  # A stale response: the request became obsolete while the drafter worked on it.
        self._drafting = None
        for branch in drafted.branches:
            if branch.parent in request.parents and branch.rank < request.candidates:
                self._builder.add_branch(branch, request.steps, request.candidates)
        for parent in filter(None, map(self.tree.resolve, request.parents)):
            parent.expanded = True
        if not request.is_prompt:
            levels = max((len(branch.tokens) for branch in drafted.branches), default=0)
            waited = now - request.asked_at
            seconds = waited if drafted.seconds is None else drafted.seconds
            self._policy.on_drafted(min(levels, request.steps), seconds, waited - seconds)

    def _take_ruling(self, judged: Judged, now: float) -> None:
        completion = self._completion
        if completion is None or completion.relaxed is None or completion.paused_at is None:
            return
        if (awaited := completion.relaxed.awaited) and awaited.node == judged.node:  # Or else it is an earlier completion's.
            completion.relaxed.on_judged(judged)
            self._lanes.postpone(now - completion.paused_at)
            completion.paused_at = None

    def _take_verdicts(self, arrived: VerdictsArrived, now: float) -> None:
        lane = self._lanes.get(arrived.lane)
        if lane is None:
            return
        rows = [lane.node(verdict.node) for verdict in arrived.verdicts]
        if arrived.replayed_from is not None:
            lane.read_before = min(lane.read_before, arrived.replayed_from)
        lane.ahead.on_verdicts(arrived)
        self.counts.late_frames += arrived.time.lateness is Lateness.USED
        if arrived.drafts is not None:
            self._take_head_drafts(lane, arrived.drafts)
        refuted = list(map(lane.node, arrived.refuted))
        self._policy.on_verdicts(lane.id, rows + refuted, arrived.time, now)
        for computed in filter(None, rows + refuted):
            if (round_trip := lane.clock.measure(computed, now)) is not None:
                self.counts.network_seconds += max(0.0, round_trip - arrived.time.total)
            if (draft := self.tree.objects.get(computed)) is not None and draft.verdict is None:
                draft.judge = lane.id  # A computed draft needs no Prune.
        for verdict, token_id in zip(arrived.verdicts, rows, strict=True):
            if lane.run is not None:
                lane.run.note_first(verdict, now)
            if token_id is None:
                continue  # The draft was dropped while its verdict was in flight.
            if lane.fed == token_id:
                lane.fed = None
            draft = self.tree.objects.get(token_id)
            lane.note_verdict(verdict.node, now, is_committed=draft is None and self.tree.has_committed(token_id))
            row = self.tree.tip if token_id == self.tree.tip.id else draft
            if row is not None and row.verdict is None:
                row.verdict, row.judge = verdict, lane.id
                if self._draft_cache is not None:
                    self._draft_cache.learn(self.tree, row, verdict)

    def _take_head_drafts(self, lane: Lane, drafts: HeadDrafts) -> None:
        after = lane.node(drafts.node) if drafts.steps else None
        lane.ahead.on_drafts(drafts)
        self._policy.on_head_drafts(None if after is None else self.tree.get(after), drafts)

    def _finish(self, reason: FinishReason) -> list[Action]:
        if self._completion is None:
            return []
        self._completion = None
        self._drafting = None
        self.settle()
        if self._draft_cache is not None:
            self._draft_cache.end(self.tree.tokens)
        self.counts.wasted += self._lanes.refute(self.tree.drafts())
        self._lanes.clear_in_flight()
        return [*self._lanes.end_runs(), Finish(reason)]

    # -- consequences --------------------------------------------------------------------------------------------------

    def _proceed(self, now: float) -> list[Action]:
        """Commit all verified tokens, then run the speculation policy."""
        if self._completion is None:
            return []
        had_begun = self._completion.begun
        reason = self._commit_decided(self._completion)
        if not had_begun:  # The first round is planned at once, and has only this to go by.
            self._judge_drafts()
        actions: list[Action] = []
        if self._completion.emitted:
            actions.append(Emit(tuple(self._completion.emitted)))
            self._completion.emitted.clear()
            self._count_cached(self._completion)
        if reason is not None:
            return actions + self._finish(reason)
        actions += self._lanes.changes(self._completion.remaining)
        if (relaxed := self._completion.relaxed) is not None and relaxed.awaited is not None:
            # No policy can plan until the ruling says which branch goes on.
            if self._completion.paused_at is None:
                self._completion.paused_at = now
                actions.append(relaxed.awaited)
            return actions
        actions += self._move(self._completion, now)
        return actions + self._catch_up(now) + self._lanes.prunes()

    def _commit_decided(self, completion: Completion) -> FinishReason | None:
        """Follow the verdicts down from the tip: the cascade of DSI's Algorithm 1, line 13."""
        relaxed = completion.relaxed
        while (verdict := self.tree.tip.verdict) is not None and not completion.finish_reason:
            correction = relaxed.correction if relaxed is not None else None
            drafts = [self.tree.objects[child] for child in self.tree.tip.children if child != correction]
            tolerated = relaxed.forgive(verdict, drafts) if relaxed is not None and not self.is_relaxing_suspended else None
            if tolerated is After.AWAITED:
                return None
            self._commit(completion, verdict, drafts, tolerated)
        return completion.finish_reason

    def _commit(
        self, completion: Completion, verdict: Verdict, drafts: Sequence[TreeToken], tolerated: RelaxedDraft | None
    ) -> None:
        tip = self.tree.tip
        own = self.tree.child(tip.id, verdict.choice)
        if tolerated is not None:
            origin = Origin.RELAXED
        elif own is not None and own.rank == 0 and own in drafts:
            origin = Origin.ACCEPTED
        else:
            origin = Origin.RECOVERED if drafts else Origin.BONUS
        committed = tolerated.node if tolerated else own or self.tree.add(tip.id, verdict.choice)
        drift, kl_bound = tolerated.drift if tolerated else 0.0, 0.0
        is_recorded = self.config.records_drafts
        fates = completion.fates(drafts, verdict, committed.token, Trunk(self.tree.tokens)) if is_recorded else ()
        if completion.relaxed is not None:
            kl_bound = completion.relaxed.committed(committed.token, verdict)
            self._gain.committed(forgiven=tolerated is not None, missed=not self._lanes.is_verifying(committed.id))
        self._decided.append((drafts, committed))
        emitted = CommittedToken(committed.token, origin, verdict, tip.judge, drift, kl_bound, drafts=fates)
        self._advance(completion, committed, emitted)

    def _advance(self, completion: Completion, committed: TreeToken, emitted: CommittedToken) -> None:
        """Move the tip to its child `committed`."""
        tip = self.tree.tip
        if self._draft_cache is not None:
            self._draft_cache.decide(tip, committed.token)
        if len(tip.children) > 1:
            self.counts.wasted += self._lanes.refute(self.tree.drafts(beside=committed.id))
        self.tree.commit(committed)
        self.counts.near_ties += emitted.verdict.margin < self.config.near_tie_nats
        if completion.begun:
            self.counts.follow(self._policy.choice)
        completion.remaining -= 1
        completion.begun = True
        if committed.token in completion.end_tokens:
            completion.finish_reason = FinishReason.STOP
        elif completion.remaining == 0:
            completion.finish_reason = FinishReason.LENGTH
        completion.emitted.append(emitted)

    def _judge_drafts(self) -> None:
        for drafts, committed in self._decided:
            self._policy.on_committed(drafts, committed.token)
            if drafts:
                self.counts.decide(drafts, committed)
        if self._decided:
            self._decided.clear()
            for lane in self._lanes.all:
                lane.forget_dropped(self.tree)

    def _count_cached(self, completion: Completion) -> None:
        if self._leading is not None:
            self.counts.cached_tokens = completion.cached = min(completion.cached, self._leading.read_before)

    def _move(self, completion: Completion, now: float) -> list[Action]:
        lanes = self._lanes.serving()
        actions: list[Action] = []
        self._wake_at = None
        if not lanes:
            return actions
        if lanes != self._serving:
            self._serve_with(lanes)
            actions += self._lanes.end_runs(but=lanes[0])
        if lanes[0].run is not None:
            actions += self._runs.renew_or_end(lanes[0], now)
        if lanes[0].run is not None:
            return actions
        ahead = lanes[0].ahead
        if ahead.awaits_drafts:
            return actions + self._announce(lanes[0], completion)
        sources = self._policy.sources(lanes[0].id, has_drafter=self.config.asks_drafter)
        guided = self._builder.add_guided if self._guide and sources.asks_drafter else None
        view = self._unsettled = View(
            tree=self.tree,
            lanes=lanes,
            is_prompt=not completion.begun,
            drafting=self._drafting is not None,
            remaining=completion.remaining,
            now=now,
            capacity=self._capacity,
            chunk=self.config.chunk,
            draft_after=self._builder.add_lookups if sources.looks_up else guided,
            asks=sources.asks_drafter,
            head=sources.head,
            builder=self._builder,
            has_replicas=self._lanes.has_replicas,
            may_send_ahead=self._may_send_ahead(lanes[0], completion),
            may_decode_ahead=lanes[0].decodes_ahead and self._runs.may_begin(lanes[0], completion),
            promised=ahead.promised_drafts(self.tree, self._builder),
        )
        for move in self._policy.moves(view):
            match move:
                case Propose():
                    actions.append(self._draft(move, now, is_prompt=view.is_prompt))
                case Verify():
                    actions += self._send(move, completion, now)
        self._wake_at, self._lanes.uses_replicas = self._policy.wake_at, self._policy.uses_replicas
        return actions

    def _may_send_ahead(self, lane: Lane, completion: Completion) -> bool:
        """Whether the next tip is sure to be this lane's own choice."""
        is_only_lane = self.config.lanes + self.config.standby == 1 and len(self._lanes.all) == 1 and not lane.is_leaving
        return lane.ahead.is_offered and is_only_lane and completion.begun and completion.relaxed is None

    def _announce(self, lane: Lane, completion: Completion) -> list[Action]:
        """Send the shape of the next frame while the head drafts its tokens."""
        max_rows = min(completion.remaining, self._capacity - self.tree.tip.position, self.config.chunk)
        frame = lane.announce(self.tree.tip, max_rows, self._policy.head_depth(lane.id, 0))
        return [] if frame is None else [Send(lane.id, frame)]

    def _serve_with(self, lanes: tuple[Lane, ...]) -> None:
        """Work out what stays the same while these lanes serve."""
        left, self._leading, self._serving = self._leading, lanes[0], lanes
        if left is not None and left is not lanes[0] and (left.is_leaving or self._lanes.get(left.id) is not left):
            self.counts.reroutes += 1
        self._builder.chains_only = any(lane.id in self._chain_lanes for lane in lanes)
        self._capacity = min([self.config.capacity, *(lane.capacity for lane in lanes if lane.capacity is not None)])

    def _draft(self, move: Propose, now: float, *, is_prompt: bool) -> Draft:
        candidates = 1 if self._builder.chains_only else move.candidates
        request = DraftRequest(self._next_draft, move.parents, move.steps, candidates, now, is_prompt)
        self._next_draft = DraftId(request.id + 1)
        self._drafting = request
        return Draft(request.id, move.parents, move.steps, candidates, move.min_probability, move.group_size)

    def _send(self, move: Verify, completion: Completion, now: float) -> list[Action]:
        """Send the committed tokens that the lane lacks, followed by the drafts. Only the tip and drafts request verdicts."""
        lane, tip = self._lanes.get(move.lane), self.tree.tip
        assert lane is not None, "a policy sends to a lane that it was shown"
        path, drafts = lane.missing_path(self.tree), lane.missing_drafts(self.tree, move.drafts)
        rows = [(row, row.id == tip.id) for row in path] + [(row, True) for row in drafts]
        if not rows:
            return []
        is_prompt, announced = not completion.begun, lane.ahead.announced
        # Prefill and catch-up times say nothing about a decode round.
        is_round = not is_prompt and len(path) <= 1
        sends: list[Action] = []
        for part in split_into_frames(rows, 1 + len(drafts), self.config.chunk):
            last, _ = part[-1]
            keep = last if last.position < tip.position else tip  # the deepest committed token that the lane then has
            depth = announced.head_depth if announced else self._policy.head_depth(lane.id, tip.position - keep.position)
            grouping = (move.groups, move.wanted_rows) if is_round and not sends else (0, 0)
            defers_drafts = move.is_pipelined and bool(depth) and not is_prompt
            skips_refuted = bool(drafts) and (announced is not None or not self._uses_refuted_verdicts(has_head=bool(depth)))
            frame = lane.frame(part, keep, depth, *grouping, defers_drafts=defers_drafts, skips_refuted=skips_refuted)
            if move.next_drafts is not None and is_round and len(part) == len(rows):
                frame = self._feeding(lane, frame, move.next_drafts, completion)
            if move.ahead_tokens and last.id == tip.id and not drafts:
                may_draft = self.config.asks_drafter or self._draft_cache is not None
                frame = lane.begin_run(frame, tip, move.ahead_tokens, completion.end_tokens, may_draft)
            sends.append(Send(lane.id, frame))
        if path:
            lane.clock.wait(now, frames_to_catch_up=len(sends) if is_prompt or len(path) >= CATCH_UP_LAG else 0)
        if is_round:
            lane.clock.sent(rows[-1][0].id, now)
        # Drafts sent during the prefill count as frames, but are not timed as rounds.
        self.counts.frames += is_round or not path
        return sends

    def _feeding(self, lane: Lane, frame: Frame, next_drafts: int, completion: Completion) -> Frame:
        """Have a round's frame supply the inputs of the next one, which is to have so many of the head's drafts."""
        if next_drafts and frame.head_depth:
            return lane.ahead.with_feeding_head(frame, min(next_drafts, frame.head_depth))
        is_plain = not (next_drafts or frame.head_depth) and len(frame.nodes) == 1
        if is_plain and completion.remaining > 1:
            return lane.ahead.with_announcement(frame, self._policy.head_depth(lane.id, 0), completion.end_tokens)
        return frame

    def _uses_refuted_verdicts(self, *, has_head: bool) -> bool:
        """Whether a draft that a lane refutes may still be committed, or its verdict teaches the only source of drafts."""
        is_relaxed = self._completion is not None and self._completion.relaxed is not None
        has_other_lanes = self.config.lanes + self.config.standby > 1 or len(self._lanes.all) > 1
        return is_relaxed or has_other_lanes or not (has_head or self.config.asks_drafter)

    def _catch_up(self, now: float) -> list[Action]:
        """Send committed tokens to standby and lagging lanes. The last row's verdict provides flow control and a liveness
        check."""
        actions: list[Action] = []
        for lane in self._lanes.lagging():
            part = lane.catch_up_rows(self.tree, min(self.config.feed, self.config.chunk))
            last = part[-1]
            lane.fed = last.id
            lane.clock.wait(now, frames_to_catch_up=0 if lane.answered else 1)
            if lane.answered:
                lane.clock.sent(last.id, now, is_round=False)
            depth = self._policy.head_depth(lane.id, self.tree.tip.position - last.position)
            actions.append(Send(lane.id, lane.frame([(row, row is last) for row in part], last, depth)))
        return actions
