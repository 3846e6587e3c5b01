"""Drafting with the last stage's head for one session.

After each frame, the stage follows its own choices down from `keep`. The head reads the new part of that path, and drafts after
the last choice. The path is only a prediction of what the client commits: if `keep` takes another, the head is rewound.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from dsd_core.decoding.choice.coupling import scores
from dsd_core.decoding.choice.history import History, HistoryLike
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.drafting.belief import Sharpness
from dsd_core.decoding.frames import MAX_HEAD_CANDIDATES, Frame, HeadDrafts, Verdict
from dsd_core.decoding.ids import ROOT, TokenId, TreeTokenId
from dsd_core.errors import UsageError
from dsd_core.grammar.matcher import Matcher
from dsd_core.model.draft_head import BestLogits, DraftHead, HeadInput
from dsd_core.model.interface import SessionKvCache, TreeRows
from dsd_core.wire.hidden import HiddenStates

MIN_JOINT_CONFIDENCE = 0.05
"""Drafting stops once the probability that all steps so far are accepted falls below this."""
SHORTLIST = 128
"""The number of a head's likeliest tokens that are ranked. Sampling from a whole vocabulary can take longer than the head."""
MAX_TAPPED_ROWS = 1024
"""The maximum number of tree tokens whose taps are kept. A well-behaved client has far fewer uncommitted ones."""

Step = tuple[tuple[TokenId, float], ...]


@dataclass(frozen=True, slots=True)
class _Row:
    """A computed tree token with its taps."""

    id: TreeTokenId
    parent: TreeTokenId
    token: TokenId
    position: int
    taps: bytes
    choice: TokenId | None


class HeadDrafter:
    """Feeds one session's tokens to the head, and ranks its drafts by the session's rule. Used on the compute thread."""

    def __init__(self, head: DraftHead, kv_cache: SessionKvCache, rule: ChoiceRule, matcher: Matcher | None) -> None:
        self._head = head
        self._kv_cache = kv_cache
        self._rule = rule
        self._matcher = matcher
        self._rows: dict[int, _Row] = {}
        """The latest `keep` and its descendants, by id."""
        self._fed: set[tuple[TreeTokenId, TokenId]] = set()
        """The latest path that the head was given, as pairs of tree token and next token."""

    def advance(
        self,
        frame: Frame,
        rows: TreeRows,
        taps: HiddenStates | None,
        verdicts: Sequence[Verdict],
        histories: Sequence[HistoryLike],
    ) -> HeadDrafts | None:
        """Process a computed frame, and return its drafts, or None if it has no taps. `histories` has one entry per verdict."""
        if taps is None or len(self._rows) > MAX_TAPPED_ROWS:
            self._rows.clear()
            self._head.truncate(self._kv_cache, int(rows.positions.min()))
            return None
        self._store(frame, rows, taps, verdicts)
        last = self._feed(self._take_path(frame.keep))
        for verdict, history in zip(verdicts, histories, strict=True):
            if last is not None and verdict.node == last.id:
                steps = self._draft(History.of(history).with_drafts([verdict.choice]), last.position + 2, frame.head_depth or 0)
                return HeadDrafts(last.id, tuple(steps), 0.0)
        return HeadDrafts(ROOT, (), 0.0)

    def _store(self, frame: Frame, rows: TreeRows, taps: HiddenStates, verdicts: Sequence[Verdict]) -> None:
        for freed in rows.freed:
            self._rows.pop(freed, None)
        choices = {verdict.node: verdict.choice for verdict in verdicts}
        nbytes = len(taps.data) // taps.rows
        for index, (row, position) in enumerate(zip(frame.nodes, rows.positions.tolist(), strict=True)):
            own = bytes(taps.data[index * nbytes : (index + 1) * nbytes])
            self._rows[row.id] = _Row(row.id, row.parent, row.token, position, own, choices.get(row.id))

    def _take_path(self, keep: TreeTokenId) -> list[_Row]:
        """Return the stored path to `keep`, continued along the target's choices. The rows above `keep` are dropped."""
        if keep not in self._rows:
            return []
        path = [self._rows[keep]]
        while parent := self._rows.pop(path[-1].parent, None):
            path.append(parent)
        path.reverse()
        for row in self._rows.values():  # parents precede their children
            if row.parent == path[-1].id and row.token == path[-1].choice:
                path.append(row)
        return path

    def _feed(self, path: Sequence[_Row]) -> _Row | None:
        """Give the head the part of `path` that it lacks, and return the last row of that part, if any."""
        following = [*(row.token for row in path[1:]), *(row.choice for row in path[-1:])]
        pairs = [(row, token) for row, token in zip(path, following, strict=True) if token is not None]
        new = [(row, token) for row, token in pairs if (row.id, token) not in self._fed]
        self._fed = {(row.id, token) for row, token in pairs}
        if not new:
            return None
        self._head.extend(self._kv_cache, [HeadInput(row.position, row.taps, token) for row, token in new])
        return new[-1][0]

    def _draft(self, history: History, start: int, depth: int) -> Iterator[Step]:
        """Yield the candidates for up to `depth` positions from `start` on. `history` is complete if the rule needs it."""
        draft, joint = None, 1.0
        for position in range(start, start + depth):
            best = self._best_logits(draft, history)
            if best is None or not best.tokens.size or not (step := self._rank(best, history, position)):
                return
            yield step
            draft, confidence = step[0]
            history, joint = history.with_drafts([draft]), joint * confidence
            if joint < MIN_JOINT_CONFIDENCE:
                return

    def _best_logits(self, draft: TokenId | None, history: History) -> BestLogits | None:
        """Run the head, and return the likeliest tokens that the grammar allows, or None if drafting must stop."""
        mask = None
        if self._matcher is not None and len(history) >= self._rule.answer_at:
            with suppress(UsageError):  # The grammar may fail the request only where the target goes.
                mask = self._matcher.mask(history[self._rule.answer_at :])
            if mask is None:
                return None
        return self._head.best_logits(self._kv_cache, draft, SHORTLIST, mask)

    def _rank(self, best: BestLogits, history: History, position: int) -> Step:
        """Return the best candidates under the target's own penalties and noise. There may be none."""
        rule, logits = self._rule, np.zeros(best.tokens[-1] + 1, np.float32)
        logits[best.tokens] = best.logits
        perturbed = scores(
            logits,
            history,
            rule.params,
            position=position,
            choice_index=rule.choice_index,
            answer_at=rule.answer_at,
            allowed=best.tokens,
            normalised=False,
        )
        if not np.isfinite(perturbed.scores.max()):  # a logit bias bans them all
            return ()
        belief = Sharpness().believe(perturbed, rule.params.temperature)
        return tuple((drafted.token, drafted.confidence) for drafted in belief.candidates(MAX_HEAD_CANDIDATES))
