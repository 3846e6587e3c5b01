"""The node's side of decoding ahead: a `Session` whose only lane is the node's own stage, under the client's grant.

    granted --begin--> decoding --an end token, max_tokens, no KV capacity or no ids left--> ended
                        |    ^
      the grant is used |    | a larger Grant
                        v    |
                        paused

Invariants:
1. It streams at most `Grant.tokens` verdicts, in order. While it is paused, it starts no pass and no draft.
2. Its frames continue the client's numbering, up to `Grant.last_id`. So the client can later name any streamed token.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace

from dsd_core.errors import ProtocolError
from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.counts import Counts
from dsd_core.speculation.drafting.draft_cache import DraftCacheView
from dsd_core.speculation.events import (
    Action,
    Ask,
    CommittedToken,
    Draft,
    Drafted,
    DraftKind,
    Emit,
    Finish,
    FinishReason,
    HeadDrafted,
    LaneOpened,
    Prune,
    RunProgress,
    Send,
    SourceCounts,
    Stop,
    Tick,
    VerdictsArrived,
)
from dsd_core.speculation.frames import MAX_AHEAD_TOKENS, Frame, Grant, Verdict
from dsd_core.speculation.ids import LaneId, TokenId
from dsd_core.speculation.schedules.policy import Lookahead, Plain
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.schedules.with_head import WithHead
from dsd_core.speculation.session import Session, SessionConfig

OWN_STAGE = LaneId(0)
"""The lane of all events and actions."""


@dataclass(frozen=True, slots=True)
class StreamVerdicts:
    """Send these verdicts to the client. There they are a `VerdictsArrived` with this `run`."""

    verdicts: tuple[Verdict, ...]
    run: RunProgress


NodeEvent = VerdictsArrived | HeadDrafted | Drafted | Tick | Grant
NodeAction = Send | Prune | Draft | StreamVerdicts


class NodeDecoder:
    """One run. Call `begin` with the verdict for `grant.after`, then `step` with each event, and perform the actions in order.

    To end the run early, call `stop`.
    """

    def __init__(
        self,
        grant: Grant,
        costs: PipelineCosts,
        capacity: int,
        state: WarmState | None = None,
        *,
        has_drafter: bool = False,
        draft_cache: DraftCacheView | None = None,
    ) -> None:
        """Create a run on a stage with these `costs`, whose KV cache may grow to `capacity` tokens. Raises ProtocolError.

        Its sources of drafts are a drafter that answers `Draft`, the lookups of `draft_cache`, and the head of `costs`.
        """
        self._streamed = 0
        self._check(grant)
        self.grant = grant
        self._costs = replace(costs, network_seconds=0.0, decodes_ahead=False)
        config = SessionConfig(capacity, asks_drafter=has_drafter, has_timeouts=False)
        policy = _policy(state or WarmState(), has_drafts=has_drafter or draft_cache is not None, has_head=costs.has_head)
        self.session = Session(policy, config, draft_cache=draft_cache)
        self._cached_tokens = 0
        self._unstreamed: deque[CommittedToken] = deque()
        self._deferred: list[Send | Draft] = []
        """The work that waits for a larger grant."""
        self._is_finished = False
        """Whether the run commits no further token."""
        self.has_ended = False
        """Whether its last message has been streamed."""
        self._frames = 0
        """The frames since the latest message."""
        self._reported = Counts()

    @property
    def deadline(self) -> float | None:
        """When the next Tick is due at the latest, or None."""
        return None if self._is_paused else self.session.deadline

    @property
    def _is_paused(self) -> bool:
        return self._streamed + len(self._unstreamed) >= self.grant.tokens

    def begin(self, tokens: Sequence[TokenId], now: float) -> list[NodeAction]:
        """Start after `tokens`: the path to `grant.after`, which is in the KV cache, and then the target's choice."""
        if tokens[-1] in self.grant.end_tokens:
            self.has_ended = True
            return []
        self._cached_tokens = len(tokens) - 1
        max_new_tokens = min(self.grant.max_tokens, self.session.config.capacity - len(tokens))
        self.session.step(LaneOpened(OWN_STAGE, tokens[:-1], self.grant.after, costs=self._costs), now)
        if max_new_tokens < 1:
            return self._perform([Finish(FinishReason.LENGTH)], now)
        ask = Ask(tokens, max_new_tokens, frozenset(self.grant.end_tokens))
        return self._perform(self.session.step(ask, now), now)

    def step(self, event: NodeEvent, now: float) -> list[NodeAction]:
        """Apply an event and return the actions to perform. Raises ProtocolError for a grant that is too large."""
        if not isinstance(event, Grant):
            return self._perform(self.session.step(event, now), now)
        self._check(event)
        self.grant = replace(self.grant, tokens=max(self.grant.tokens, event.tokens))
        return self._perform([], now)

    def stop(self, now: float) -> None:
        """Commit nothing more."""
        self.session.step(Stop(FinishReason.CANCELLED), now)
        self._is_finished = True
        self._deferred.clear()

    def _check(self, grant: Grant) -> None:
        if grant.tokens > self._streamed + MAX_AHEAD_TOKENS:
            raise ProtocolError(f"a node decodes at most {MAX_AHEAD_TOKENS} tokens ahead, not {grant.tokens - self._streamed}")

    def _perform(self, actions: Sequence[Action], now: float) -> list[NodeAction]:
        """Turn the session's actions into the node's. The next frame goes first, since the stage is idle until then."""
        prunes: list[NodeAction] = []
        for action in actions:
            match action:
                case Emit():
                    self._unstreamed += action.tokens
                case Send() | Draft():
                    self._deferred.append(action)
                case Prune():
                    prunes.append(action)
                case Finish():
                    self._is_finished = True
                    self._deferred.clear()
        work = [] if self._is_paused else self._release(now)
        return [*prunes, *work, *self._stream()]

    def _release(self, now: float) -> list[NodeAction]:
        """Return the deferred work, or finish if a frame would need more ids than are granted."""
        work, self._deferred = self._deferred, []
        frames = [action.frame for action in work if isinstance(action, Send)]
        if frames and frames[-1].nodes[-1].id > self.grant.last_id:
            self.stop(now)
            return []
        self._frames += len(frames)
        return [Send(OWN_STAGE, self._on_stage(each.frame)) if isinstance(each, Send) else each for each in work]

    def _on_stage(self, frame: Frame) -> Frame:
        """Attach the run's first row to `grant.after`. The session numbers a cached prefix 1, 2, ..., unlike the client."""
        first, *others = frame.nodes
        if first.parent != self._cached_tokens:
            return frame
        return replace(frame, nodes=(replace(first, parent=self.grant.after), *others))

    def _stream(self) -> list[StreamVerdicts]:
        count = min(len(self._unstreamed), self.grant.tokens - self._streamed)
        tokens = [self._unstreamed.popleft() for _ in range(count)]
        is_last = self._is_finished and not self._unstreamed
        if self.has_ended or not (tokens or is_last):
            return []
        stream = StreamVerdicts(tuple(token.verdict for token in tokens), self._progress(tokens, is_last=is_last))
        self._streamed += count
        self.has_ended = is_last
        return [stream]

    def _progress(self, tokens: Sequence[CommittedToken], *, is_last: bool) -> RunProgress:
        counts = self.session.counts.since(self._reported)
        self._reported = self.session.counts.snapshot()
        frames, self._frames = self._frames, 0
        kinds = [kind for kind in DraftKind if counts.judged[kind] or counts.brought[kind]]
        return RunProgress(
            after=self.grant.after,
            offset=self._streamed,
            origins=tuple(token.origin for token in tokens),
            is_last=is_last,
            frames=frames,
            drafted=counts.drafted,
            wasted=counts.wasted,
            sources=tuple(SourceCounts(kind, counts.judged[kind], counts.right[kind], counts.brought[kind]) for kind in kinds),
        )


def _policy(state: WarmState, *, has_drafts: bool, has_head: bool) -> Lookahead:
    if has_head:
        return WithHead(Streaming(state=state), state)
    return Streaming(state=state) if has_drafts else Plain()
