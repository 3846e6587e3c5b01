"""A test on the node's own device that spans, one after the other, compute what their layers compute in one piece."""

from collections.abc import Sequence
from contextlib import closing
from itertools import combinations

import numpy as np
from numpy.typing import NDArray

from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.model.interface import Output, Runtime, Span, TreeRows, compute_alone
from dsd_engine.model.output_error import TOLERANCE, relative_error, values_of

MAX_WHOLE_BYTES = 2 << 30
"""A model up to this size is checked whole. Of a larger one, only the fewest layers that can be split are loaded."""
MIXTURE_TEXTS = 3
"""How many texts a mixture may try. Rounding can give a row another expert, which moves it as far as a wrong cut would."""

FRAMES = (
    (range(1, 13), range(12), ()),
    ((13, 14, 15), (12, 12, 14), ()),
    ((16,), (13,), (14, 15)),
)
"""The ids, parents and freed ids of a prefill, of two branches of drafts, and of one token after a rollback."""


def choose_cut(runtime: Runtime, memory: int) -> tuple[range, range] | None:
    """Return two adjacent spans that are on this machine and fit in `memory` bytes together, or None."""
    size = runtime.size(0)
    whole = range(len(size.layers))
    spans = [range(*ends) for ends in combinations(range(whole.stop + 1), 2)]
    # The whole model can take less than a first span, which has an idle logits buffer. Its halves never do.
    spans.sort(key=lambda span: (span == whole, size.span_bytes(span)))
    if size.span_bytes(whole) <= MAX_WHOLE_BYTES:
        spans.insert(0, whole)
    for span in spans:
        if size.span_bytes(span) <= memory and (halves := _halves(span, size)) and runtime.is_at_hand(span):
            return halves
    return None


def _halves(span: range, size: ModelSize) -> tuple[range, range] | None:
    places = sorted(range(1, len(span)), key=lambda place: abs(2 * place - len(span)))
    return next(((span[:at], span[at:]) for at in places if size.refused.isdisjoint((span, span[:at], span[at:]))), None)


def cut_error(runtime: Runtime, halves: tuple[range, range], *, is_mixture: bool) -> float:
    """Return the `relative_error` of two spans against their layers in one piece. A wrong cut is wrong for every text."""
    whole = range(halves[0].start, halves[1].stop)
    for text in range(MIXTURE_TEXTS if is_mixture else 1):
        error = relative_error(run_spans(runtime, halves, text), run_spans(runtime, [whole], text))
        if not error > TOLERANCE:  # Another text would not excuse NaN.
            break
    return error


def run_spans(runtime: Runtime, spans: Sequence[range], text: int = 0) -> NDArray[np.float32]:
    """Run `FRAMES` through consecutive spans, loaded one at a time. Return the logits or hidden states, [rows, width].

    Each number `text` gives other inputs.
    """
    outputs = [Output(None, None)] * len(FRAMES)
    for layers in spans:
        with closing(runtime.load(layers)) as span, closing(span.reserve(32)) as memory:
            positions = {0: -1}
            for number, (ids, parents, freed) in enumerate(FRAMES):
                for node, parent in zip(ids, parents, strict=True):
                    positions[node] = positions[parent] + 1
                nodes, depths = np.array(ids), np.array([positions[node] for node in ids])
                hidden = None if span.starts else outputs[number].hidden or _noise(len(ids), span, text)
                tokens, asked = (nodes * 97 + text) % span.vocab_size, range(len(ids) * span.ends)
                rows = TreeRows(memory, nodes, np.array(parents), depths, freed, tokens, hidden, asked)
                outputs[number] = compute_alone(span, rows)
    return np.concatenate([values_of(output) for output in outputs])


def _noise(rows: int, span: Span, text: int) -> HiddenStates:
    width, dtype = span.hidden_size, span.states
    values = np.random.default_rng(rows + 100 * text).standard_normal((rows, width), np.float32)
    stored = (values.view(np.uint32) >> 16).astype(np.uint16) if dtype is DType.BFLOAT16 else values.astype(dtype.value)
    return HiddenStates(dtype, rows, width, stored.tobytes())
