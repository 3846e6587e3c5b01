"""The last stage's one request per pass: it verifies, samples and drafts with the head, so no logits cross the pipe.

    -> sample   the fields and arrays of `compute`, which launch the pass
    -> readout  what is needed only afterwards. The parent writes it during the pass, and the worker reads it then too
                opened: the id and sampler of each new session; closed: the ids of finished ones; tapped: `TappedPart`s
                the plan, int64 [n]; the taps that each part has brought, bfloat16 [rows, n]; masks, uint8 [vocabulary / 8]
    <- samples  float64 [n]; errors: by the number of the marked row. It is PARTIAL if the head goes on to draft
    <- PARTIAL  session, after, tokens: asks for a draft's mask, only within a grammar's syntax, and during the head's pass
    -> mask
    <- drafted  drafts: the session, the tree token that they follow, and the steps; seconds; range_size: of a trimmed head

The parent's side is in `../passes/sampling.py` and `../heads/drafting.py`.

For each marked row, the plan holds its session, its id, the parent whose choice may refute it or else 0, its token, the
position to sample, the number of its mask or -1, and its history: how many tokens of the session's previous history it keeps,
how many it adds, and those. Each sample is its length, and then:

    a verdict       choice, margin, entropy, scored log-probability (NaN for None), and (token, log-probability, score) triples
    a shortlist     its tokens, then their scores
    a refuted row   nothing
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import DsdError, UnsupportedModel
from dsd_core.speculation.drafting.shortlist import Shortlist
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import ROOT
from dsd_core.speculation.sampling.coupling import rare_noise
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.sampling.one_scan import MAX_LOGIT_MAGNITUDE
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import MIN_PRUNED_TOKENS, ChoiceRule
from dsd_core.speculation.sampling.token_mask import TokenMask, allows_most
from dsd_engine.llama_cpp.ipc.bfloat16 import to_bfloat16
from dsd_engine.llama_cpp.ipc.draft_head import TappedPart
from dsd_engine.llama_cpp.ipc.messages import PARTIAL, Message, RequestHandler, error_fields
from dsd_engine.llama_cpp.ipc.replies import Drafted, reply_with
from dsd_engine.llama_cpp.worker.heads.drafter import Chain, HeadDrafter, TappedRow
from dsd_engine.llama_cpp.worker.heads.sessions import HeadSessions
from dsd_engine.model.sampler import Sampler

MAX_PREFETCHED_SESSIONS = 2
"""The sessions whose next noise is computed after a reply. Each takes about 0.4 ms, during which a request would wait."""


@dataclass(slots=True)
class _Session:
    sampler: Sampler
    history: History
    drafter: HeadDrafter | None = None
    tapped: dict[int, TappedRow] = field(default_factory=dict)
    """The rows of a frame for the head, by id, until its last part has been computed."""
    sampled: "dict[int, _Row]" = field(default_factory=dict)
    """The rows of `tapped` that were sampled."""


@dataclass(slots=True)
class _Row:
    sampler: Sampler
    position: int
    history: History
    mask: TokenMask | None
    parent: "_Row | None"
    """The row whose choice must be `token` for this one to be sampled, if any."""
    token: int
    choice: int | None = None


class WorkerSampler:
    """Handles `sample`: runs `compute`, reduces each row of logits where llama.cpp has left it, and runs the head."""

    def __init__(
        self, compute: RequestHandler, heads: HeadSessions, requests: Iterator[Message], reply: Callable[[Message], None]
    ) -> None:
        self._compute = compute
        self._heads = heads
        self._requests = requests
        self._reply = reply
        self._awaits_readout = False
        self._rows: dict[tuple[int, int], _Row] = {}
        """The marked rows of the running pass in their order, by session and tree token."""
        self._parts: list[tuple[TappedPart, NDArray[np.uint16]]] = []
        self._sessions: dict[int, _Session] = {}
        self._upcoming: dict[int, int] = {}
        """The next position of each session of the latest pass that samples from the whole vocabulary."""
        self._vocab_size = 0

    def sample(self, request: Message) -> Message:
        self._awaits_readout = True
        try:
            logits, *tapped = self._compute(request).arrays
        finally:
            self.prepare()  # The readout of a failed pass must be read too.
        self._vocab_size = logits.shape[1]
        samples = self._sample_rows(logits)
        if not self._parts:
            return samples
        self._reply(Message(PARTIAL, samples.fields, samples.arrays))

        began, chains = time.perf_counter(), dict[int, Chain | None]()
        own_taps = list(map(to_bfloat16, tapped))
        for part, received in self._parts:
            self._collect(part, received, own_taps)
            if part.is_last:
                chains[part.session] = self._begin_chain(part)
        self._parts = []
        range_size = self._heads.draft([chain for chain in chains.values() if chain and chain.depth])
        drafts = [(session, chain.after.id, chain.steps) if chain else (session, ROOT, []) for session, chain in chains.items()]
        return reply_with(Drafted(drafts, time.perf_counter() - began, range_size), kind="drafted")

    def prepare(self) -> None:
        """Read the running request's readout, and do all that needs no logits. Later calls do nothing."""
        if not self._awaits_readout:
            return
        self._awaits_readout = False
        readout = next(self._requests)
        for session_id in readout.fields.get("closed", ()):
            del self._sessions[session_id]
        for session_id, fields in readout.fields.get("opened", ()):
            self._sessions[session_id] = _Session(sampler_of(fields), History())
        plan, *arrays = readout.arrays
        self._parts = list(zip(map(TappedPart._make, readout.fields.get("tapped", ())), arrays, strict=False))
        self._read_plan(plan, masks=arrays[len(self._parts) :])
        for part, _ in self._parts:
            if part.skipped_from is not None:
                self._drafter(part).skip_from(part.skipped_from)

    def next_tokens(self, reply: Message) -> tuple[int, list[int]] | None:
        """Return a lone frame's last sampled row, and its choice with the head's first candidates in `sample`'s `reply`."""
        chosen = {row_id: row.choice for (_, row_id), row in self._rows.items() if row.choice is not None}
        after, steps = max(chosen, default=ROOT), list[Any]()
        if reply.kind == "drafted" and (drafts := Drafted(**reply.fields).drafts):
            _, after, steps = drafts[0]
        return (after, [chosen[after], *[step[0][0] for step in steps]]) if after in chosen else None

    def prefetch(self) -> None:
        """Compute the noise that the next pass will need, while the reply travels. A CPU's pass leaves no time for it."""
        if not self._upcoming:
            return
        for session_id, position in list(self._upcoming.items())[:MAX_PREFETCHED_SESSIONS]:
            self._cache_noise(self._sessions[session_id].sampler.rule, position)
        self._upcoming.clear()

    def _read_plan(self, packed: NDArray[np.int64], masks: Sequence[TokenMask]) -> None:
        plan, at, self._rows = packed.tolist(), 0, {}
        while at < len(plan):
            session_id, row_id, parent_id, token, position, mask, kept, added = plan[at : at + 8]
            at += 8 + added
            session = self._sessions[session_id]
            if kept or added:
                session.history = session.history.continued(kept, packed[at - added : at])
            parent = self._rows.get((session_id, parent_id))
            row = _Row(session.sampler, position, session.history, masks[mask] if mask >= 0 else None, parent, token)
            self._rows[session_id, row_id] = row
            if session.sampler.draft_vocab_size is None and session.sampler.rule.params.samples_all_tokens:
                self._cache_noise(session.sampler.rule, position)
                self._upcoming[session_id] = max(position + 1, self._upcoming.get(session_id, 0))

    def _sample_rows(self, logits: NDArray[np.float32]) -> Message:
        samples: list[float] = []
        errors = {}
        for number, row in enumerate(self._rows.values()):
            if row.parent is not None and row.parent.choice != row.token:
                samples.append(0)
                continue
            try:
                sample = row.sampler.sample(0, logits[number], row.position, row.history, row.mask, _require_in_range)
            except DsdError as error:
                errors[number] = error_fields(error)
            else:
                row.choice = sample.choice if isinstance(sample, Verdict) else None
                samples += _encode(sample)
        return Message("samples", {"errors": errors} if errors else {}, [np.array(samples, np.float64)])

    def _drafter(self, part: TappedPart) -> HeadDrafter:
        session = self._sessions[part.session]
        if session.drafter is None:
            session.drafter = HeadDrafter(self._heads.session(part.head_session), session.sampler.rule)
        return session.drafter

    def _collect(self, part: TappedPart, received: NDArray[np.uint16], own_taps: Sequence[NDArray[np.uint16]]) -> None:
        """Keep a part's rows with their choices and taps: those `received`, followed by those of this pass."""
        session = self._sessions[part.session]
        for index, (place, row_id, parent, token, position) in enumerate(part.rows):
            taps = received[index].tobytes()
            for layer in own_taps:
                taps += layer[place].tobytes()
            if sampled := self._rows.get((part.session, row_id)):
                session.sampled[row_id] = sampled
            session.tapped[row_id] = TappedRow(row_id, parent, token, position, taps, sampled.choice if sampled else None)

    def _begin_chain(self, part: TappedPart) -> Chain | None:
        """Give a complete frame to the head. Return the chain to draft, unless the frame has no new choice to follow."""
        session, drafter = self._sessions[part.session], self._drafter(part)
        rows, sampled = list(session.tapped.values()), session.sampled
        session.tapped, session.sampled = {}, {}
        after = drafter.advance(rows, part.freed, part.keep)
        if after is None or after.choice is None or after.id not in sampled:
            return None
        row = sampled[after.id]
        # In free text a mask would hardly change a draft, and the next verdicts reject any that the grammar forbids.
        is_free_text = row.mask is not None and allows_most(row.mask, self._vocab_size)
        ask_mask = partial(self._ask_mask, part.session, after.id) if part.has_grammar and not is_free_text else None
        return Chain(drafter, after, part.depth, row.history, ask_mask, is_announced=part.feeds_next)

    def _ask_mask(self, session: int, after: int, tokens: Sequence[int]) -> Callable[[], TokenMask | None]:
        self._reply(Message(PARTIAL, {"session": session, "after": after, "tokens": tokens}))
        return lambda: next(iter(next(self._requests).arrays), None)

    def _cache_noise(self, rule: ChoiceRule, position: int) -> None:
        if self._vocab_size >= MIN_PRUNED_TOKENS and not rule.scored_tokens:
            rare_noise(rule.params.seed, rule.choice_index, position, self._vocab_size)


def sampler_of(fields: Mapping[str, Any]) -> Sampler:
    """Rebuild a sampler from the result of `sampler_fields`."""
    rule = ChoiceRule(SamplingParams(**fields["params"]), **fields["rule"])
    return Sampler(rule, fields["draft_vocab_size"], fields["skipped"])


def _require_in_range(logits: NDArray[np.float32]) -> None:
    if not abs(logits.item(logits.argmax())) < MAX_LOGIT_MAGNITUDE:  # argmax finds a NaN too
        raise UnsupportedModel("values left the range of float32", "serve this model in another number format")


def _encode(sample: Verdict | Shortlist) -> list[float]:
    values: list[float]
    if isinstance(sample, Shortlist):
        values = sample.tokens.tolist() + sample.scores.tolist()
    else:
        values = [sample.choice, sample.margin]
        values += [math.nan if value is None else value for value in (sample.entropy, sample.scored_log_prob)]
        for candidate in sample.top:
            values += [candidate.token, candidate.log_prob, candidate.score]
    return [len(values), *values]
