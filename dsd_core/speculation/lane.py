"""A lane: one pipeline of stages, and the part of a session's token tree that it has received."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import takewhile

from dsd_core.errors import ProtocolError
from dsd_core.speculation.ahead.granted_run import GrantedRun, window_tokens
from dsd_core.speculation.compact_tree import index_in
from dsd_core.speculation.costs import UNKNOWN_COSTS, PipelineCosts
from dsd_core.speculation.events import RunProgress
from dsd_core.speculation.frames import MAX_TREE_TOKEN_ID, Frame, FrameRow, Grant, Verdict
from dsd_core.speculation.ids import ROOT, LaneId, TokenId, TreeTokenId
from dsd_core.speculation.images import is_image_token
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.round_clock import RoundClock
from dsd_core.speculation.send_ahead import SendAhead
from dsd_core.speculation.tree import TokenTree, TreeToken

CATCH_UP_LAG = 16
"""The lag in committed tokens at which a standby lane is updated. With less, it would work as hard as a serving lane."""
MAX_GRANTED_ID = MAX_TREE_TOKEN_ID // 4
"""The id from which a lane gets no further grant. Runs skip many ids, and the rest must last for the client's own frames."""


class Lane:
    """Tracks which tree tokens one pipeline has received, and whether it responds in time.

    Stages require increasing ids, and each lane receives its own subset of the tree. A tree token therefore has one id in
    the session's tree and a lane-local id, its number, in each lane.
    """

    def __init__(
        self,
        lane: LaneId,
        clock: RoundClock,
        held: Sequence[TokenId] = (),
        highest: TreeTokenId = ROOT,
        capacity: int | None = None,
        costs: PipelineCosts = UNKNOWN_COSTS,
    ) -> None:
        """Create a lane whose stages have cached the prefix `held` and use no id above `highest` (see LaneOpened)."""
        self.id = lane
        self.clock = clock
        self.ahead = SendAhead()
        self._costs = costs
        self.decodes_ahead = costs.decodes_ahead
        self.run: GrantedRun | None = None
        """The run that the lane's node is decoding ahead, if any."""
        self._late_verdicts = 0
        """How many verdicts may still arrive from runs that the client has ended."""
        self._held = held
        self.capacity = capacity
        self._latest = ROOT
        """The lane-local id of the latest committed token for which a verdict has arrived."""
        self.read_before = 0
        """The number of committed tokens that the stages had cached when the lane opened or the latest request began."""
        self.refuted: list[TreeTokenId] = []
        """The lane-local ids of refuted drafts in flight that have not been pruned yet."""
        self._prefilled = ROOT
        """The lane-local id of the latest token that the stages reported as prefilled."""
        self.draining = False
        self.overdue = False
        self.fed: TreeTokenId | None = None
        """The last token of the catch-up frame in flight, or None if there is none."""
        self._computed = ROOT
        """The highest lane-local id with a verdict. Frames are computed in order, so no earlier token is still queued."""
        self._cached: Sequence[TreeTokenId] = ()
        """The tree's ids of the cached prefix, whose lane-local ids are 1, 2, ... The mappings have the tokens sent since."""
        self._cached_to = ROOT
        """The last of those ids."""
        self._numbers: dict[TreeTokenId, TreeTokenId] = {ROOT: ROOT}
        self._rows: dict[TreeTokenId, TreeTokenId] = {ROOT: ROOT}
        self._next = TreeTokenId(max(highest, len(held)) + 1)
        self._last_sent = TreeTokenId(self._next - 1)
        """The highest id that a frame of the client has had. A run's ids lie between this and `_next`."""

    @property
    def answered(self) -> bool:
        """Whether the lane has returned a verdict for a committed token."""
        return self._latest > ROOT

    def note_verdict(self, number: TreeTokenId, now: float, *, is_committed: bool) -> None:
        """Record a verdict, by lane-local id. Repeated verdicts and those for drafts do not keep a lane alive."""
        self._computed = max(self._computed, number)
        if is_committed and number > self._latest:
            self._latest, self.overdue = number, False
            self.clock.restart_timeout(now)

    def note_prefill(self, tree: TokenTree, number: TreeTokenId, now: float) -> None:
        """Renew the deadline if the prefill has advanced along the committed path. Any other report is ignored."""
        if number > max(self._prefilled, self._latest) and tree.has_committed(self._row(number)):
            self._prefilled, self.overdue = number, False
            self.clock.on_prefill_progress(now)

    def prefilled_tokens(self, tree: TokenTree) -> int:
        """Return how many tokens of the prompt its stages have cached or reported as prefilled."""
        row = self._row(self._prefilled) or ROOT
        return max(self.read_before, tree[row].position + 1 if row in tree else 0)

    def computed_tokens(self, tree: TokenTree) -> int:
        """Return how many of the committed tokens all its stages are known to have computed."""
        computed = max(self._computed, self._prefilled)
        return bisect_left(tree.path, True, key=lambda row: not ROOT < (self.number(row) or ROOT) <= computed)

    def computed_prefix(self, tree: TokenTree) -> tuple[TreeTokenId, Sequence[TokenId]]:
        """Return those tokens, preceded by the last one's number."""
        length = self.computed_tokens(tree)
        return (self._known_number(tree.path[length - 1]), tree.tokens[:length]) if length else (ROOT, ())

    @property
    def is_leaving(self) -> bool:
        """Whether the lane is draining or overdue, and so needs a replacement."""
        return self.draining or self.overdue

    def has_capacity(self, tree: TokenTree, ahead: int = 0) -> bool:
        """Return whether the committed path and `ahead` more tokens fit into the lane's KV capacity."""
        return self.capacity is None or len(tree.path) + ahead <= self.capacity

    def has_seen(self, row: TreeTokenId) -> bool:
        return row in self._numbers or (row <= self._cached_to and self.number(row) is not None)

    def match_cached_prefix(self, tree: TokenTree) -> None:
        """Match the stages' cached prefix against the committed path, excluding the tip, whose verdict is needed."""
        if tree.path and self._held:
            self._cached = tree.path[: min(common_prefix(tree.tokens, self._held), tree.tip.position)]
            self._cached_to = self._cached[-1] if self._cached else ROOT
            self._held = ()
        self.read_before = self._received_tokens(tree)

    def number(self, row: TreeTokenId) -> TreeTokenId | None:
        """Return the lane-local id of a tree token, or None if it was not sent to this lane."""
        if not ROOT < row <= self._cached_to:
            return self._numbers.get(row)
        index = index_in(self._cached, row)
        return None if index is None else TreeTokenId(index + 1)

    def drafts(self, tree: TokenTree) -> Iterator[TreeTokenId]:
        """Iterate over the tree's drafts that this lane has received. All of them were sent after the tip."""
        tip = tree.tip.id
        if not self.has_seen(tip):
            return iter(())
        return filter(tree.objects.__contains__, takewhile(tip.__ne__, reversed(self._numbers)))

    def node(self, number: TreeTokenId) -> TreeTokenId | None:
        """Return the tree's id for the lane-local id `number`, or None if that token has been dropped."""
        if number > self._last_sent:
            raise ProtocolError(f"a verdict came for tree token {number}, which was never sent")
        return self._row(number)

    def missing_path(self, tree: TokenTree) -> list[TreeToken]:
        """Return the committed tokens that this lane has not received, in order."""
        return list(map(tree.at, range(self._received_tokens(tree), len(tree.path))))

    def catch_up_rows(self, tree: TokenTree, most: int) -> list[TreeToken]:
        """Return the next `most` missing tokens, and more if these end in an image, whose rows yield no verdict."""
        start = self._received_tokens(tree)
        stop = min(start + most, len(tree.path))
        while stop < len(tree.path) and is_image_token(tree.tokens[stop - 1]):
            stop += 1
        return list(map(tree.at, range(start, stop)))

    def missing_drafts(self, tree: TokenTree, drafts: Iterable[TreeTokenId]) -> list[TreeToken]:
        """Return the given drafts and their uncommitted ancestors that this lane has not received, parents first."""
        missing: dict[TreeTokenId, TreeToken] = {}
        for draft in drafts:
            branch: list[TreeToken] = []
            row = tree.objects.get(draft)
            while row is not None and row.id not in missing and row.id not in self._numbers:
                branch.append(row)
                row = tree.objects.get(row.parent)
            for row in reversed(branch):
                missing[row.id] = row
        return list(missing.values())

    def is_warm(self, tree: TokenTree) -> bool:
        """Return whether the lane has responded and is caught up, so that its next frame takes the usual time."""
        return self.answered and self.has_seen(tree.above_tip(CATCH_UP_LAG - 1))

    def needs_catch_up(self, tree: TokenTree) -> bool:
        """Return whether the lane lags enough to need a catch-up frame, and has none in flight."""
        enough = CATCH_UP_LAG - 1 if self.answered else 0
        return self.fed is None and not self.has_seen(tree.above_tip(enough))

    def has_pending_verdict(self, tree: TokenTree) -> bool:
        """Return whether a verdict is pending from this lane, for the tip or for a catch-up frame, or else awaited drafts."""
        return self.fed is not None or self.run is not None or self.has_seen(tree.tip.id) or self.ahead.awaits_drafts

    def announce(self, tip: TreeToken, max_rows: int, head_depth: int | None) -> Frame | None:
        """Return the announcement of a frame with the tip and the awaited drafts, or None if there is to be none."""
        parent = self.number(tip.parent)
        if parent is None or self.has_seen(tip.id) or tip.children:  # The tip's drafts could keep the head's out of the tree.
            return None
        return self.ahead.announce(parent, self._next, max_rows, head_depth)

    def frame(
        self,
        rows: Iterable[tuple[TreeToken, bool]],
        keep: TreeToken,
        head_depth: int | None = None,
        groups: int = 0,
        wanted_rows: int = 0,
        *,
        defers_drafts: bool = False,
        skips_refuted: bool = False,
    ) -> Frame:
        """Build a frame from (tree token, wants verdict) pairs, parents first, and assign their lane-local ids."""
        self.ahead.on_frame()
        if self.run is not None:
            self.end_run()  # Any frame with rows tells the node so.
        numbered = []
        for row, wants_verdict in rows:
            number, self._next = self._next, TreeTokenId(self._next + 1)
            self._numbers[row.id], self._rows[number] = number, row.id
            numbered.append(FrameRow(number, self._known_number(row.parent), row.token, wants_verdict))
            self._last_sent = number
        self.clock.allow_transfer(self._next - 1 - max(self._latest, self._prefilled, self.read_before))
        kept = self._known_number(keep.id)
        return Frame(tuple(numbered), kept, head_depth, groups, wanted_rows, defers_drafts, skips_refuted)

    @property
    def has_ids_to_grant(self) -> bool:
        return self._next < MAX_GRANTED_ID

    def begin_run(self, frame: Frame, tip: TreeToken, max_tokens: int, end_tokens: Iterable[TokenId], may_draft: bool) -> Frame:
        """Return `frame`, which ends with the tip, with a grant to decode up to `max_tokens` after the tip's verdict."""
        window = window_tokens(self._costs)
        grant = Grant(frame.keep, min(window, max_tokens), max_tokens, tuple(sorted(end_tokens)), may_draft)
        self.run = GrantedRun(grant, tip.position + 1, window)
        self._next = TreeTokenId(grant.last_id + 1)
        return replace(frame, grant=grant)

    def renew_run(self) -> Frame | None:
        """Return the frame that renews the run's grant, or None if that is not due."""
        grant = self.run.renewal() if self.run else None
        if grant is None:
            return None
        self._next = TreeTokenId(grant.last_id + 1)
        return Frame((), ROOT, grant=grant)

    def should_take_over(self, now: float, *, is_repeating: bool) -> bool:
        """Return whether the run has repeated a text of the client's draft cache for so long that the client should draft.

        Ending a run and beginning the next cost a round trip each. A repetition that has lasted so long probably repays them.
        """
        seconds = self.run.repetition_seconds(now, is_repeating=is_repeating) if self.run else None
        return seconds is not None and seconds >= 2 * (self._costs.network_seconds or 0.0)

    def end_run(self) -> Frame | None:
        """End the run, and return the frame that tells the node so, or None if there is no run."""
        run, self.run = self.run, None
        if run is None:
            return None
        self._late_verdicts += run.outstanding + 1  # Its last message may have no verdict.
        return Frame((), ROOT, grant=Grant(run.grant.after, 0))

    def run_of(self, verdicts: Sequence[Verdict], progress: RunProgress, now: float) -> GrantedRun | None:
        """Return the run that streamed verdicts continue, or None if the client has ended it. Raises ProtocolError."""
        run = self.run
        if run is None or progress.after != run.grant.after:
            self._late_verdicts -= max(1, len(verdicts))
            if self._late_verdicts < 0:
                raise ProtocolError("a node has streamed verdicts without a grant")
            return None
        run.check(verdicts, progress)
        self._late_verdicts = 0  # The stream is in order, so earlier runs have nothing in flight.
        self.clock.on_streamed(now - run.heard_at + (self._costs.network_seconds or 0.0), now)
        run.heard_at = now
        return run

    def adopt(self, row: TreeToken, verdict: Verdict, now: float) -> None:
        """Record that the node has computed the committed token `row` by itself, under the id of its `verdict`."""
        self._numbers[row.id], self._rows[verdict.node] = verdict.node, row.id
        self.note_verdict(verdict.node, now, is_committed=True)

    def forget_dropped(self, tree: TokenTree) -> None:
        """Discard the ids of tokens that the tree has dropped, once they make up most of the mapping."""
        if len(self._numbers) <= 2 * len(tree) + 64:
            return
        self._numbers = {row: number for row, number in self._numbers.items() if row in tree}
        self._rows = {number: row for row, number in self._numbers.items()}

    def _received_tokens(self, tree: TokenTree) -> int:
        """Return how many of the committed tokens this lane has cached or received."""
        if self.has_seen(tree.tip.parent):  # the usual case, which needs no search
            return tree.tip.position + self.has_seen(tree.tip.id)
        return bisect_left(tree.path, True, key=lambda row: not self.has_seen(row))

    def _row(self, number: TreeTokenId) -> TreeTokenId | None:
        return self._cached[number - 1] if ROOT < number <= len(self._cached) else self._rows.get(number)

    def _known_number(self, row: TreeTokenId) -> TreeTokenId:
        number = self._numbers.get(row) or self.number(row)
        assert number is not None, "the lane has cached or received the token"
        return number
