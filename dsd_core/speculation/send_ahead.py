"""The client's side of late inputs: it sends a frame's shape ahead, and the stages' workers supply its inputs to each other.

    plain        frame n, which announces n + 1  ->  verdict n  ->  frame n + 1, which announces n + 2
    with a head  frame n  ->  verdicts n  ->  the announcement of n + 1  ->  drafts  ->  frame n + 1

Every frame is still sent whole. A stage passes on only the result of a frame that it has received, and computes it again if the
late inputs were others. A recurrent stage would then have to replay the answer, so an announcement is a promise: the frame has
exactly the target's last choice and the head's first candidates.

Late inputs need a lone session with one lane, exact acceptance, no images and uncompressed hops, on the GGUF stages of a
private swarm on one LAN. A hybrid's chain of drafts also needs snapshots. Lookups, draft models and trees travel as ordinary
frames, wherever they are predicted to be faster.
"""

from dataclasses import replace

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.drafting.builder import DraftBuilder
from dsd_core.speculation.events import VerdictsArrived
from dsd_core.speculation.frames import MAX_HEAD_DEPTH, Frame, FrameAhead, HeadDrafts, Lateness
from dsd_core.speculation.ids import ROOT, TokenId, TreeTokenId
from dsd_core.speculation.tree import TokenTree

MAX_MISSES, PAUSE_FRAMES = 4, 256
"""The announced frames in a row whose inputs may fail to come late, and the frames of the pause that follows. Inputs that
a stage never reads would fill its link."""


class SendAhead:
    """The announcement of one lane's next frame. Ids are lane-local unless a tree is involved."""

    def __init__(self) -> None:
        self.is_offered = False
        """Whether every stage could take late inputs, by the latest verdicts."""
        self._max_drafts = MAX_HEAD_DEPTH
        self._is_late_due = False
        """Whether the frame in flight was announced."""
        self._misses = self._pause = 0
        self.forget()

    def on_frame(self) -> None:
        self._is_late_due = self.announced is not None
        self.forget()

    def forget(self) -> None:
        """Withdraw all promises, because another frame leaves or the request ends."""
        self.announced: FrameAhead | None = None
        self.awaits_drafts = False
        """Whether the next frame waits for the drafts that follow the latest verdicts."""
        self._feeding_tip = ROOT
        """The first row of the frame in flight whose head feeds the next one."""
        self._next_drafts = 0
        self._drafted: HeadDrafts | None = None

    def on_advertised(self, costs: PipelineCosts) -> None:
        """A recurrent stage needs a second pass for drafts beyond its snapshots, and only a single one can wait."""
        self._max_drafts = costs.rollback_rows if costs.prefers_chains else MAX_HEAD_DEPTH

    def with_announcement(self, frame: Frame, head_depth: int | None, end_tokens: frozenset[TokenId]) -> Frame:
        """Return a frame of one row that announces a frame with only its choice."""
        tip = frame.nodes[-1].id
        self.announced = FrameAhead(tip, TreeTokenId(tip + 1), 1, head_depth, tuple(end_tokens))
        return replace(frame, feeds_next=True, following=self.announced)

    def with_feeding_head(self, frame: Frame, drafts: int) -> Frame:
        """Return a frame after which the head supplies the next one with so many `drafts`, if the stages can take them."""
        if drafts > self._max_drafts:
            return frame
        self._feeding_tip, self._next_drafts = frame.nodes[0].id, drafts
        return replace(frame, feeds_next=True, defers_drafts=True)

    def on_verdicts(self, arrived: VerdictsArrived) -> None:
        lateness = arrived.time.lateness
        if self._is_late_due:
            self._is_late_due = False
            self._misses = 0 if lateness is Lateness.USED else self._misses + 1
        if self._misses >= MAX_MISSES:
            self._misses, self._pause = 0, PAUSE_FRAMES
        self._pause = max(0, self._pause - 1)
        self.is_offered = lateness >= Lateness.POSSIBLE and not self._pause
        if arrived.drafts_follow and any(verdict.node == self._feeding_tip for verdict in arrived.verdicts):
            self.awaits_drafts = True

    def announce(self, parent: TreeTokenId, first: TreeTokenId, max_rows: int, head_depth: int | None) -> Frame | None:
        """Return a frame without rows that announces the awaited drafts, or None if that was done or cannot be."""
        if not (self.is_offered and self._next_drafts):
            return None
        rows, self._next_drafts = min(1 + self._next_drafts, max_rows), 0
        self.announced = FrameAhead(parent, first, rows, head_depth)
        return Frame((), parent, following=self.announced)

    def on_drafts(self, drafts: HeadDrafts) -> None:
        """Take the awaited drafts. If they are too few, the stages have given up the announced frame."""
        if not self.awaits_drafts:
            return
        self.awaits_drafts, self._drafted = False, drafts
        if self.announced and (drafts.node != self.announced.parent or len(drafts.steps) < self.announced.rows - 1):
            self.announced = None

    def promised_drafts(self, tree: TokenTree, builder: DraftBuilder) -> tuple[TreeTokenId, ...] | None:
        """Add the announced frame's drafts to the tree, and return their ids there. Return None if no frame is announced."""
        if self.announced is None:
            return None
        steps = self._drafted.steps[: self.announced.rows - 1] if self._drafted else ()
        return tuple(draft.id for draft in builder.add_head_drafts(steps, 1, looks_up=False))
