"""The interface of speculation policies, which decide when to draft and what to send.

Under every policy, tokens commit in order, and drafts are sent behind the committed tokens that a lane has not seen.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.drafting.builder import DraftBuilder
from dsd_core.speculation.frames import ComputeTime, HeadDrafts
from dsd_core.speculation.ids import LaneId, TokenId, TreeTokenId
from dsd_core.speculation.lane import Lane
from dsd_core.speculation.schedules.head_plan import HeadPlan
from dsd_core.speculation.schedules.schedule import Schedule, ScheduleChoice, ScheduleReason
from dsd_core.speculation.tree import TokenTree, TreeToken


class Sources(NamedTuple):
    """The sources of drafts that a policy uses in a step. The session builds the `View` from them."""

    asks_drafter: bool
    looks_up: bool
    """Whether the draft cache and n-gram lookup add drafts of their own. A drafter merges them into its drafts instead."""
    head: HeadPlan | None = None


DRAFTER, LOOKUPS = Sources(asks_drafter=True, looks_up=False), Sources(asks_drafter=False, looks_up=True)


@dataclass(slots=True)
class View:
    """The session state that is visible to a speculation policy."""

    tree: TokenTree
    lanes: tuple[Lane, ...]
    """The serving lanes, the leading one first; never empty."""
    is_prompt: bool
    """Whether the tip is the end of the prompt, so that no completion token has been committed."""
    drafting: bool
    """A draft request is running."""
    remaining: int
    """Tokens that may still be committed."""
    now: float
    capacity: int
    """The KV cache positions that the stages have reserved."""
    chunk: int
    """The maximum number of rows per frame. More are split into several frames."""
    draft_after: Callable[[TreeToken], object] | None = None
    """Adds lookup drafts and grammar-forced tokens after a tree token; None if the session has neither."""
    asks: bool = True
    """There is a drafter that answers `Propose`."""
    builder: DraftBuilder | None = None
    head: HeadPlan | None = None
    """The plan for a draft head, while that is the only source of drafts."""
    has_replicas: bool = False
    """Further lanes serve, or would if the policy had a use for them."""
    may_send_ahead: bool = False
    """Whether a `Verify` may state `next_drafts`."""
    may_decode_ahead: bool = False
    """Whether a `Verify` may state `ahead_tokens`."""
    promised: tuple[TreeTokenId, ...] | None = None
    """The drafts of the leading lane's next frame, if that has been announced. It must leave as soon as there is a new tip."""
    tip_sent: bool = field(init=False)
    """Whether the leading lane had been sent the tip before this step."""
    deepest: int = field(init=False)
    """The last position whose verdict can be of use."""

    def __post_init__(self) -> None:
        self.tip_sent = self.lanes[0].has_seen(self.tree.tip.id)
        self.deepest = self.tree.tip.position + self.remaining - 1

    def is_sent(self, token: TreeTokenId) -> bool:
        """Whether a tree token has been sent to any serving lane."""
        for lane in self.lanes:  # noqa: SIM110 - A generator would triple the calls, for every draft at every event.
            if lane.has_seen(token):
                return True
        return False

    def last_forced_token(self) -> TreeToken:
        """Return the last token that the grammar forces after the tip, or else the tip."""
        token = self.tree.tip
        while self.draft_after is not None:
            self.draft_after(token)
            if not token.is_led:
                break
            token = self.tree[token.children[0]]
        return token

    def add_free_drafts(self, token: TreeToken) -> None:
        """Add the drafts after `token` that need no drafter. With a drafter, a lookup's count only if it is nearly certain."""
        if self.draft_after is not None:
            self.draft_after(token)
        if self.asks and self.builder is not None:
            self.builder.add_sure_lookup(token)

    @property
    def free_slots(self) -> int:
        """How many more drafts fit into the stages' KV caches."""
        held = {draft for lane in self.lanes for draft in lane.drafts(self.tree)}
        return self.capacity - len(self.tree.tokens) - len(held)

    def has_capacity(self, drafts: int) -> bool:
        """Return whether `drafts` more tokens fit into the KV caches. The first test avoids counting those in flight."""
        return drafts <= self.capacity - len(self.tree) + 1 or drafts <= self.free_slots


@dataclass(frozen=True, slots=True)
class Propose:
    """Draft up to `candidates` branches of up to `steps` tokens after each parent, down to a joint `min_probability`."""

    parents: tuple[TreeTokenId, ...]
    steps: int
    candidates: int = 1
    min_probability: float = 0.0
    group_size: int = 1
    """See `Contexts.group_size`."""


@dataclass(frozen=True, slots=True)
class Verify:
    """Send these drafts for verification, parents first, behind any ancestors that the lane lacks."""

    lane: LaneId
    drafts: tuple[TreeTokenId, ...] = ()
    groups: int = 0
    wanted_rows: int = 0
    """See `Frame` for both."""
    is_pipelined: bool = False
    """Whether drafts may follow the next tip in a frame of their own. The verdicts then need not wait for a head."""
    next_drafts: int | None = None
    """The length of the head's chain in the next frame, if that is to be sent ahead of its inputs (`send_ahead.py`)."""
    ahead_tokens: int = 0
    """The most tokens that the lane is to decode by itself after the tip's verdict (`ahead/`). It then gets no drafts."""


Move = Propose | Verify


class Lookahead:
    """A speculation policy. The session calls `moves` after each event, and reports events through the other methods."""

    wake_at: float | None = None
    """When to call `moves` again if no event comes first."""
    uses_replicas: bool = True
    """Whether lanes besides the leading one are to serve. Otherwise they rest, and get no frames."""
    choice: ScheduleChoice = ScheduleChoice(Schedule.PLAIN, 0.0, ScheduleReason.OFF)
    """The schedule of the latest moves."""

    def sources(self, lane: LaneId, *, has_drafter: bool) -> Sources:
        """Return the sources for the next `moves`, in which `lane` leads."""
        return DRAFTER if has_drafter else LOOKUPS

    def moves(self, view: View) -> Sequence[Move]:
        raise NotImplementedError

    def settle(self, view: View) -> None:
        """Learn and plan, now that the moves for `view` have been made. No frame waits for this."""

    def head_depth(self, lane: LaneId, rows_to_tip: int) -> int | None:
        """Return `Frame.head_depth` for a frame that ends so many rows before the tip; None if the lane has no head."""
        return None

    def on_head_drafts(self, after: TreeToken | None, drafts: HeadDrafts) -> None:
        """A head drafted after the choice at `after` (None for a forgotten one). Any verdicts that waited are reported next."""

    def on_advertised(self, lane: LaneId, costs: PipelineCosts) -> None:
        """A lane's pipeline advertises `costs`: as the lane opens, and again from time to time."""

    def on_drafted(self, levels: int, seconds: float, host_seconds: float) -> None:
        """The drafter computed `levels` tokens deep for `seconds`, and the request took `host_seconds` besides.

        Requests made during the prefill are not reported.
        """

    def on_verdicts(self, lane: LaneId, rows: Sequence[TreeTokenId | None], time: ComputeTime, now: float) -> None:
        """Verdicts arrived for these rows (None for a forgotten one), on which the stages spent `time`."""

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        """The token `choice` was committed at a position with these drafted `candidates`, of which there may be none.

        This is reported between `moves` and `settle`.
        """

    def report(self) -> Mapping[str, float]:
        """Return the policy's estimates and plan, for a request's statistics."""
        return {}

    def drafter_note(self) -> str:
        """Return why the latest request hardly asked the drafter, or "" if it did."""
        return ""


PLAIN_ON_NODE = ScheduleChoice(Schedule.AHEAD, 0.0, ScheduleReason.OFF)


class Plain(Lookahead):
    """`off`: one token per round trip, or per pass of a node that decodes ahead."""

    def moves(self, view: View) -> Sequence[Move]:
        if view.tip_sent:
            return ()
        self.choice = PLAIN_ON_NODE if view.may_decode_ahead else Lookahead.choice
        if view.may_decode_ahead:
            return (Verify(view.lanes[0].id, ahead_tokens=view.remaining - 1),)
        return (Verify(view.lanes[0].id, next_drafts=0 if view.may_send_ahead else None),)
