"""Drafting with the last stage's head for one session, in the worker, right after a frame's verdicts.

The stage follows its own choices down from `keep`. The head reads the new part of that path, and drafts after the last choice.
The path is only a prediction of what the client commits: if `keep` takes another, the head is rewound.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from dsd_core.speculation.drafting.belief import MIN_CANDIDATE_PROBABILITY
from dsd_core.speculation.drafting.shortlist import scanned_shortlist, shortlist
from dsd_core.speculation.drafting.vocabulary_ranges import TokenRange
from dsd_core.speculation.frames import MAX_HEAD_CANDIDATES
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.sampling.one_scan import covers
from dsd_core.speculation.sampling.sampling import MIN_TEMPERATURE
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.sampling.token_mask import TokenMask
from dsd_engine.llama_cpp.ipc.draft_head import HeadInput, HeadLogits
from dsd_engine.llama_cpp.worker.heads.session import HeadSession

MIN_JOINT_CONFIDENCE = 0.05
"""Drafting stops once the probability that all steps so far are accepted falls below this."""
SHORTLIST = 128
"""The head's best tokens, among which its confidence is divided. With fewer, an unsure head seems surer than it is."""
MAX_TAPPED_ROWS = 1024
"""The maximum number of tree tokens whose taps are kept. A well-behaved client has far fewer uncommitted ones."""

Step = list[tuple[int, float]]
"""The candidates for one position with their confidences, best first."""
AskMask = Callable[[Sequence[int]], Callable[[], TokenMask | None]]
"""Asks for the grammar's mask after some further tokens, and returns a function that waits for it. None stops drafting."""


@dataclass(slots=True)
class TappedRow:
    """A computed tree token with its taps, and the target's choice after it if that was sampled."""

    id: int
    parent: int
    token: int
    position: int
    taps: bytes
    choice: int | None


@dataclass(slots=True)
class Chain:
    """A session's drafts of one round, up to `depth` steps after the result of `HeadDrafter.advance`."""

    drafter: "HeadDrafter"
    after: TappedRow
    depth: int
    history: History
    """The history, which ends with the row `after`, if the rule needs it."""
    ask_mask: AskMask | None = None
    is_announced: bool = False
    """Whether the next frame is planned for all `depth` steps. A shorter chain would cost it its late inputs."""
    tokens: list[int] = field(init=False)
    """The target's choice, and the best candidate of each step."""
    steps: list[Step] = field(default_factory=list)
    joint_confidence: float = 1.0

    def __post_init__(self) -> None:
        assert self.after.choice is not None, "the row has a verdict"
        self.tokens = [self.after.choice]

    def extend(self, logits: HeadLogits) -> bool:
        """Add a step if the logits have a candidate, and return whether another step should follow."""
        if not (step := self.drafter.rank(logits, self.history, self.tokens, self.after.position + 1 + len(self.tokens))):
            return False
        self.steps.append(step)
        best, confidence = step[0]
        self.tokens.append(best)
        self.joint_confidence *= confidence
        is_worth_going_on = self.is_announced or self.joint_confidence >= MIN_JOINT_CONFIDENCE
        return len(self.steps) < self.depth and is_worth_going_on


def draft_together(chains: Sequence[Chain], kept: TokenRange | None) -> None:
    """Draft the chains with one pass of the head for each step, within the range `kept`."""
    while chains:
        steps, awaited = [], []
        for chain in chains:  # The parent computes the masks during the head's pass.
            steps.append((chain.drafter.head, chain.tokens[-1] if chain.steps else None))
            awaited.append(chain.ask_mask(chain.tokens) if chain.ask_mask else None)
        unfinished = []
        for chain, logits, await_mask in zip(chains, chains[0].drafter.head.step_together(steps, kept), awaited, strict=True):
            if await_mask is not None:
                mask = await_mask()
                logits = None if logits is None or mask is None else logits.within(mask)
            if logits is not None and chain.extend(logits):
                unfinished.append(chain)
        chains = unfinished


class HeadDrafter:
    """Feeds one request's tokens to the head, and ranks its drafts by the request's rule."""

    def __init__(self, head: HeadSession, rule: ChoiceRule) -> None:
        self.head = head
        self._rule = rule
        self._scans_once = covers(rule.params)
        self._scale = max(rule.params.temperature, MIN_TEMPERATURE) if rule.params.temperature else 1.0
        """The factor that turns perturbed scores into the logits of acceptance (`drafting/belief.py`)."""
        self.drafted_at: float | None = None
        """When its latest drafts were ready, by `time.perf_counter`."""
        self._rows: dict[int, TappedRow] = {}
        """The latest `keep` and its descendants, by id."""
        self._fed: set[tuple[int, int]] = set()
        """The latest path that the head was given, as pairs of tree token and next token."""

    def skip_from(self, position: int) -> None:
        """Note that tokens from `position` on were computed without taps."""
        self._rows.clear()
        self.head.truncate(position)

    def advance(self, rows: Sequence[TappedRow], freed: Iterable[int], keep: int) -> TappedRow | None:
        """Add a frame's rows, parents first. Return the row after whose choice the head can draft, if that is new."""
        if len(self._rows) > MAX_TAPPED_ROWS:
            self.skip_from(min(row.position for row in rows))
            return None
        for row_id in freed:
            self._rows.pop(row_id, None)
        for row in rows:
            self._rows[row.id] = row
        return self._feed(self._take_path(keep))

    def rank(self, logits: HeadLogits, history: History, drafts: Sequence[int], position: int) -> Step:
        """Return the best candidates under the target's own penalties and noise. There may be none."""
        rule = self._rule
        ranked = scanned_shortlist(logits.values, rule, position, SHORTLIST, logits.tokens) if self._scans_once else []
        if not ranked and logits.values.size:
            best = shortlist(
                logits.values,
                rule.params,
                position=position,
                history=history.with_drafts(drafts) if rule.params.counts_tokens else history,
                choice_index=rule.choice_index,
                answer_at=rule.answer_at,
                ids=logits.tokens,
                count=SHORTLIST,
            )
            ranked = list(zip((-best.scores).tolist(), best.tokens.tolist(), strict=True))
        weights = [math.exp(self._scale * (ranked[0][0] - score)) for score, _ in ranked]
        total = sum(weights)
        candidates = zip(ranked, weights[:MAX_HEAD_CANDIDATES], strict=False)
        return [(token, weight / total) for (_, token), weight in candidates if weight >= MIN_CANDIDATE_PROBABILITY * total]

    def _take_path(self, keep: int) -> list[TappedRow]:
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

    def _feed(self, path: Sequence[TappedRow]) -> TappedRow | None:
        """Give the head the part of `path` that it lacks, and return the last row of that part, if any."""
        fed_before, self._fed = self._fed, set()
        inputs, last = [], None
        for following, row in enumerate(path, start=1):
            token = path[following].token if following < len(path) else row.choice
            if token is None:
                break
            self._fed.add((row.id, token))
            if (row.id, token) not in fed_before:
                inputs.append(HeadInput(row.position, row.taps, token))
                last = row
        if inputs:
            self.head.extend(inputs)
        return last
