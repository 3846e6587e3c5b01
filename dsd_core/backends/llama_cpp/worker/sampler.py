"""Sampling in the worker, so that logits never cross the pipe. The parent's side is `../passes/sampling.py`.

    sample  the arrays of `compute`, then plan int64 [n]
            opened: the id and sampler of each new session; closed: the ids of finished ones
            -> samples float64 [n], then the taps; errors: by the number of the marked row
    masks   follows at once if a row has a grammar, and has no reply of its own. The parent computes it during the pass
            the number of each marked row's mask or -1, int64 [marked rows], then the distinct masks, uint8 [vocabulary / 8]

For each marked row, the plan holds its session, the position to sample, whether it has a grammar, and its history: how many
tokens of the session's previous history it keeps, how many it adds, and those. Each sample is its length, and then:

    a verdict       choice, margin, entropy, scored log-probability (NaN for None), and (token, log-probability, score) triples
    a shortlist     its tokens, then their scores
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.ipc.messages import Message, RequestHandler, error_fields
from dsd_core.decoding.choice.coupling import rare_noise
from dsd_core.decoding.choice.history import History
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import MIN_PRUNED_TOKENS, ChoiceRule
from dsd_core.decoding.choice.token_mask import TokenMask
from dsd_core.decoding.drafting.shortlist import Shortlist
from dsd_core.decoding.frames import Verdict
from dsd_core.errors import DsdError, UnsupportedModel
from dsd_core.model.sampler import Sampler

MAX_LOGIT_MAGNITUDE = 1e30
"""Larger logits come from hidden states that have overflowed, and corrupted the KV cache."""
MAX_PREFETCHED_SESSIONS = 2
"""The sessions whose next noise is computed after a reply. Each takes about 0.4 ms, during which a request would wait."""


@dataclass(slots=True)
class _Session:
    sampler: Sampler
    history: History


@dataclass(slots=True)
class _Row:
    sampler: Sampler
    position: int
    history: History
    mask: TokenMask | None = None


class WorkerSampler:
    """Handles `sample`: runs `compute`, and reduces each row of logits where llama.cpp has left it."""

    def __init__(self, compute: RequestHandler, requests: Iterator[Message]) -> None:
        self._compute = compute
        self._requests = requests
        self._plan: NDArray[np.int64] | None = None
        """The plan of the running request, until `prepare` has turned it into `_rows`."""
        self._rows: list[_Row] = []
        self._sessions: dict[int, _Session] = {}
        self._upcoming: dict[int, int] = {}
        """The next position of each session of the latest pass that samples from the whole vocabulary."""
        self._vocab_size = 0

    def sample(self, request: Message) -> Message:
        *arrays, self._plan = request.arrays
        for session_id in request.fields.get("closed", ()):
            del self._sessions[session_id]
        for session_id, fields in request.fields.get("opened", ()):
            self._sessions[session_id] = _Session(sampler_of(fields), History())
        try:
            logits, *taps = self._compute(Message("compute", request.fields, arrays)).arrays
        finally:
            self.prepare()  # The masks of a failed pass must be read too.
        self._vocab_size = logits.shape[1]

        samples: list[float] = []
        errors = {}
        for number, row in enumerate(self._rows):
            try:
                samples += _encode(row.sampler.sample(0, _in_range(logits[number]), row.position, row.history, row.mask))
            except DsdError as error:
                errors[number] = error_fields(error)
        return Message("sampled", {"errors": errors} if errors else {}, [np.array(samples, np.float64), *taps])

    def prepare(self) -> None:
        """Do all that the running request needs before its logits: histories, noise and masks. Later calls do nothing."""
        if self._plan is None:
            return
        packed, self._plan, self._rows = self._plan, None, []
        plan, at, masks_follow = packed.tolist(), 0, False
        while at < len(plan):
            session_id, position, has_grammar, kept, added = plan[at : at + 5]
            at, masks_follow = at + 5 + added, masks_follow or has_grammar
            session = self._sessions[session_id]
            if kept or added:
                session.history = session.history.continued(kept, packed[at - added : at])
            self._rows.append(_Row(session.sampler, position, session.history))
            if session.sampler.draft_vocab_size is None and session.sampler.rule.params.samples_all_tokens:
                self._cache_noise(session.sampler.rule, position)
                self._upcoming[session_id] = max(position + 1, self._upcoming.get(session_id, 0))
        if masks_follow:
            numbers, *masks = next(self._requests).arrays
            for row, number in zip(self._rows, numbers.tolist(), strict=True):
                row.mask = masks[number] if number >= 0 else None

    def prefetch(self) -> None:
        """Compute the noise that the next pass will need, while the reply travels. A CPU's pass leaves no time for it."""
        if not self._upcoming:
            return
        for session_id, position in list(self._upcoming.items())[:MAX_PREFETCHED_SESSIONS]:
            self._cache_noise(self._sessions[session_id].sampler.rule, position)
        self._upcoming.clear()

    def _cache_noise(self, rule: ChoiceRule, position: int) -> None:
        if self._vocab_size >= MIN_PRUNED_TOKENS and not rule.scored_tokens:
            rare_noise(rule.params.seed, rule.choice_index, position, self._vocab_size)


def sampler_of(fields: Mapping[str, Any]) -> Sampler:
    """Rebuild a sampler from the result of `sampler_fields`."""
    rule = ChoiceRule(SamplingParams(**fields["params"]), **fields["rule"])
    return Sampler(rule, fields["draft_vocab_size"], fields["skipped"])


def _in_range(logits: NDArray[np.float32]) -> NDArray[np.float32]:
    if not abs(logits.item(logits.argmax())) < MAX_LOGIT_MAGNITUDE:  # argmax finds a NaN too
        raise UnsupportedModel("values left the range of float32", "serve this model in another number format")
    return logits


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
