"""Computes the logits of a whole text on a pipeline's spans, with compressed hidden states between them."""

from collections.abc import Sequence
from contextlib import ExitStack, closing

import numpy as np
from numpy.typing import NDArray

from dsd_core.wire.activations import Activations, compress, decompress
from dsd_engine.model.interface import Span, TreeRows, compute_alone

FRAME_ROWS = 128


def pipeline_logits(
    pipeline: Sequence[Span], text: NDArray[np.int64], activations: Activations, rows: int
) -> NDArray[np.float32]:
    """Return the logits [len(text), vocab] from a pipeline that is fed frames of `rows` tokens."""
    logits = []
    with ExitStack() as reserved:
        caches = [reserved.enter_context(closing(span.reserve(len(text)))) for span in pipeline]
        for start in range(0, len(text), rows):
            at, hidden = np.arange(start, min(start + rows, len(text)), dtype=np.int64), None
            for span, cache in zip(pipeline, caches, strict=True):
                output = compute_alone(span, TreeRows(cache, at + 1, at, at, (), text[at], hidden, range(len(at))))
                if output.scores is not None:
                    logits.append(output.scores.copy())
                elif output.hidden is not None:
                    sent = compress(output.hidden, activations)
                    hidden = decompress(sent, activations, rows=len(at), width=output.hidden.width, dtype=span.states)
    return np.concatenate(logits)
