"""The passes of a GPU's self-test: fixed texts, sent to a span in the ways in which a node serves requests.

The texts never depend on a result. So the spans of a model can run the script one after the other, and every row of logits can
be compared with that of one plain prefill.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.frames import HeadDrafts
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.llama_cpp.kv_cache.session_kv import require_open
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model.interface import Output, SessionKvCache, Taps, TreeRows
from dsd_engine.model.sampler import Sampler, SampleRequest

Text = NDArray[np.int64]

TEXT_TOKENS = 96
"""The length of each of the two texts."""
CAPACITY = 128
PREFILL_ROWS = (1, 1, 2, 64)
"""A driver may crash only when its buffers grow, or in one size's kernels."""
EQUAL_PASSES = 6
"""CUDA captures a graph at its second equal run, and replays it from the third on."""
PROMPT_ROWS = 24
HEAD_DEPTH = 2
GREEDY = Sampler(ChoiceRule(SamplingParams(temperature=0)))


class Part(Enum):
    """A part of the script. The values are shown to the user."""

    PREFILL = "a prefill"
    DECODE = "repeated decode passes"
    ROLLBACK = "a rollback of drafts"
    SESSIONS = "two sessions in one pass"
    SWAP = "a swap of the KV cache"
    SAMPLING = "sampling"
    TAPS = "the taps for a draft head"
    HEAD = "the draft head"


@dataclass(slots=True)
class Result:
    """The output of one frame, whose first rows are the tokens of the text number `text` at `positions`."""

    text: int
    positions: range
    output: Output
    drafts: Sequence[HeadDrafts]


Results = dict[Part, list[Result]]


@dataclass(slots=True)
class _Session:
    kv_cache: SessionKvCache
    text: int
    line: list[int] = field(default_factory=list)
    """The ids of the text's tokens so far."""
    last_id: int = 0
    rejected: Sequence[int] = ()


class ServingScript:
    """Runs the parts on one span, in the order of `Part`. The last two need no earlier one."""

    def __init__(
        self, span: LlamaSpan, texts: Sequence[Text], tapped_layers: tuple[int, ...], upstream: Mapping[Part, list[Result]]
    ) -> None:
        """`upstream` has the results of the span before this one."""
        self._span = span
        self._texts = texts
        self._tapped_layers = tapped_layers
        self._upstream = upstream

    def run(self, part: Part) -> list[Result]:
        """Return the results of a part's frames. Raises the span's DsdError."""
        self._part, self._results = part, list[Result]()
        match part:
            case Part.PREFILL:
                self._first = self._open(0)
                self._extend(self._first, PREFILL_ROWS)
            case Part.DECODE:
                self._extend(self._first, [1] * EQUAL_PASSES)
            case Part.ROLLBACK:
                self._compute([self._frame(self._first, 2, has_wrong_drafts=True)])
                self._extend(self._first, [2])
            case Part.SESSIONS:
                self._second = self._open(1)
                for rows in (PROMPT_ROWS, 1, 1):
                    self._compute([self._frame(self._first, 1), self._frame(self._second, rows)])
            case Part.SWAP:
                self._swap(self._first)
                self._extend(self._first, [4])
            case Part.SAMPLING:
                self._extend(self._first, [4, 1])
            case Part.TAPS | Part.HEAD:
                self._extend(self._open(1), [PROMPT_ROWS] + [1] * EQUAL_PASSES)
        return self._results

    def _open(self, text: int) -> _Session:
        return _Session(self._span.reserve(CAPACITY), text)

    def _extend(self, session: _Session, frame_rows: Iterable[int]) -> None:
        for rows in frame_rows:
            self._compute([self._frame(session, rows)])

    def _swap(self, session: _Session) -> None:
        """Swap a session out, let the other one overwrite some of its cells, and resume it."""
        span, length = self._span, len(session.line)
        span.keep(session.kv_cache, session.line)
        span.pool.swap_out(require_open(session.kv_cache))
        self._extend(self._second, [PROMPT_ROWS])
        span.resume(session.kv_cache, length, CAPACITY)
        session.line, session.last_id = list(range(1, length + 1)), length

    def _frame(self, session: _Session, count: int, *, has_wrong_drafts: bool = False) -> tuple[int, range, TreeRows]:
        """Return the text, the positions and the rows of a session's next `count` tokens.

        The wrong drafts are a child and a sibling of the last of them. The next frame frees them.
        """
        own = range(len(session.line), len(session.line) + count)
        positions, tokens = list(own), self._texts[session.text][own].tolist()
        ids = list(range(session.last_id + 1, session.last_id + 1 + count))
        parents = [session.line[-1] if session.line else 0, *ids[:-1]]
        session.line += ids
        keep = ids[0] if has_wrong_drafts else ids[-1]
        if has_wrong_drafts:
            parents += [ids[-1], parents[-1]]
            positions += [own.stop, own[-1]]
            tokens += [tokens[-1] + 1] * 2
            ids += [ids[-1] + 1, ids[-1] + 2]
        freed, session.rejected, session.last_id = session.rejected, ids[count:], ids[-1]
        asked = range(count if self._span.ends else 0)
        places = np.array(ids), np.array(parents), np.array(positions)
        return session.text, own, TreeRows(session.kv_cache, *places, freed, np.array(tokens), None, asked, keep=keep)

    def _compute(self, frames: Sequence[tuple[int, range, TreeRows]]) -> None:
        """Run frames in one batch, with what the current part adds to them."""
        drafts: list[HeadDrafts] = []
        batch = [rows for _, _, rows in frames]
        for number, rows in enumerate(batch, start=len(self._results)):
            before = Output(None, None) if self._span.starts else self._upstream[self._part][number].output
            rows.hidden = before.hidden
            if self._part in (Part.TAPS, Part.HEAD):
                rows.taps = Taps(self._tapped_layers, before.taps)
            if self._part in (Part.SAMPLING, Part.HEAD) and self._span.ends:
                histories = [History()] * len(rows.asked)
                rows.sampling = SampleRequest(GREEDY, histories, head_depth=HEAD_DEPTH, on_drafts=drafts.append)
        outputs = [output for finished in self._span.compute(batch) for output in finished]
        for (text, positions, _), output in zip(frames, outputs, strict=True):
            if isinstance(output, Exception):
                raise output
            self._results.append(Result(text, positions, output, drafts))
