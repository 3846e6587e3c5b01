"""When to draft and what to send: a policy that is told what happened, as congestion control is.

The session is the mechanism and knows no strategy. Its laws hold under every policy: verdicts commit in order, and whatever
a policy sends goes out behind the committed tokens that the lane has not seen.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

from dsd_core.decoding.costs import PipelineCosts
from dsd_core.decoding.frames import ComputeTime
from dsd_core.decoding.ids import LaneId, NodeId, TokenId
from dsd_core.decoding.lane import Lane
from dsd_core.decoding.tree import TokenTree, TreeNode


@dataclass(frozen=True)
class View:
    """What a policy sees of a session."""

    tree: TokenTree
    lanes: tuple[Lane, ...]
    """Those that serve, the leading one first; never none. Lanes that stand by or catch up are not among them."""
    is_prompt: bool
    """The tip is the end of the prompt: nothing of the answer has been committed."""
    drafting: bool
    """The drafter is at work."""
    remaining: int
    """Tokens that may still be committed."""
    now: float
    capacity: int
    """Positions that the stages hold."""
    chunk: int
    """Nodes of a frame, at most: more go out as several, all of this size but the last."""
    draft_after: Callable[[TreeNode], None] | None = None
    """Adds to the tree what is at hand to follow a node. None where nothing is at hand."""
    asks: bool = True
    """There is a drafter to be asked."""

    @property
    def tip_sent(self) -> bool:
        """The leading lane has been asked what follows the tip."""
        return self.lanes[0].has_seen(self.tree.tip.id)

    def is_sent(self, node: NodeId) -> bool:
        """A lane that serves has been asked what follows the node."""
        return any(lane.has_seen(node) for lane in self.lanes)

    def end_of_what_is_certain(self) -> TreeNode:
        """The tip, or what is left to be drafted after where it is certain how the answer goes on."""
        node = self.tree.tip
        while self.draft_after is not None:
            self.draft_after(node)
            if not node.is_led:
                break
            node = self.tree[node.children[0]]
        return node

    @property
    def deepest(self) -> int:
        """The last position whose verdict can be of use."""
        return self.tree.tip.position + self.remaining - 1

    @cached_property
    def room(self) -> int:
        """How many drafts the stages can hold beside those that they hold."""
        held = {draft for lane in self.lanes for draft in lane.drafts(self.tree)}
        return self.capacity - len(self.tree.tokens) - len(held)

    def has_room(self, drafts: int) -> bool:
        """Whether the stages can hold so many drafts beside those that they hold."""
        if_all_were_held = self.capacity - len(self.tree) + 1  # told without counting
        return drafts <= if_all_were_held or drafts <= self.room


@dataclass(frozen=True, slots=True)
class Propose:
    """Ask the drafter for up to `candidates` branches of up to `steps` tokens after each of `parents`, in one batch. What is
    less likely than `least` to be right as a whole need not go on."""

    parents: tuple[NodeId, ...]
    steps: int
    candidates: int = 1
    least: float = 0.0


@dataclass(frozen=True, slots=True)
class Verify:
    """Send these drafts, parents first, behind whatever of the path to them the lane lacks. They want verdicts."""

    lane: LaneId
    drafts: tuple[NodeId, ...] = ()


Move = Propose | Verify


class Lookahead:
    """A policy. `moves` is asked after each event; the other methods tell it what happened."""

    wake_at: float | None = None
    """When to ask again though nothing has happened. None: not before something does."""

    def moves(self, view: View) -> Sequence[Move]:
        raise NotImplementedError

    def on_lane_opened(self, lane: LaneId, costs: PipelineCosts) -> None:
        """A lane has opened on a pipeline that advertises `costs`."""

    def on_drafted(self, tokens: int, seconds: float) -> None:
        """The drafter has proposed so many tokens, so long after it was asked. It had no prompt to read."""

    def on_verdicts(self, lane: LaneId, nodes: Sequence[NodeId | None], time: ComputeTime, now: float) -> None:
        """A lane's verdicts for these nodes came, None for what is forgotten; the stages have spent `time` on them."""

    def on_judged(self, candidates: Sequence[TreeNode], choice: TokenId) -> None:
        """The target has chosen where these, at least one, had been drafted."""

    def on_committed(self) -> None:
        """A token was committed."""

    def report(self) -> Mapping[str, float]:
        """What it has found out, for statistics that say why."""
        return {}


class Plain(Lookahead):
    """`off`: one token a traversal."""

    def moves(self, view: View) -> Sequence[Move]:
        return () if view.tip_sent else (Verify(view.lanes[0].id),)


@dataclass(frozen=True, slots=True)
class DraftLimit:
    """What to draft before a frame: up to `steps` tokens, and none after those that are less likely than `least` to be right
    as a whole."""

    steps: int
    least: float = 0.0


class DraftLength(Protocol):
    """How far to draft before the next frame."""

    def next(self) -> DraftLimit: ...


@dataclass(frozen=True, slots=True)
class FixedLength:
    """Always k tokens."""

    k: int

    def next(self) -> DraftLimit:
        return DraftLimit(self.k)


class Blocking(Lookahead):
    """`blocking`: draft, send the tip and its drafts as one frame, wait for the verdicts (Leviathan et al., arXiv 2211.17192).

    A fully accepted frame yields the bonus token: k drafts make between 1 and k + 1 tokens a round. A prompt goes out at
    once, and the drafter reads it meanwhile.
    """

    def __init__(self, length: DraftLength, most: int | None = None) -> None:
        """No frame holds more than `most` drafts."""
        self._length = length
        self._most = most

    def moves(self, view: View) -> Sequence[Move]:
        if view.tip_sent:
            return ()
        proposal = self._proposal(view)
        if view.is_prompt:  # also to a lane that came after the first fell silent, whatever the drafter is at
            return (Verify(view.lanes[0].id), *proposal)
        if view.drafting or proposal:
            return proposal
        # Streaming that has just fallen back may find more drafts than there is room for.
        room = view.room if self._most is None else min(view.room, self._most)
        return (Verify(view.lanes[0].id, tuple(node.id for node in view.tree.drafts())[:room]),)

    def _proposal(self, view: View) -> tuple[Propose, ...]:
        if view.drafting:
            return ()
        end = view.end_of_what_is_certain()
        if end.expanded or end.children:
            return ()
        stretch = self._length.next()
        steps = min(stretch.steps, view.deepest - end.position)
        return (Propose((end.id,), steps, least=stretch.least),) if steps > 0 else ()


Stretch = DraftLimit  # by the names of the first release
