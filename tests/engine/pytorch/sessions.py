"""Sessions that send chains of tokens through `Span.compute`, alone or in one batch."""

import numpy as np
import torch

from dsd_engine.model.interface import TreeRows


class ChainSession:
    """A session on spans that together hold a model."""

    def __init__(self, spans, capacity=128):
        self.caches, self.tokens = [span.reserve(capacity) for span in spans], []

    def rows(self, stage, tokens, hidden, asked):
        positions = len(self.tokens) + np.arange(len(tokens))
        return TreeRows(self.caches[stage], positions + 1, positions, positions, (), np.array(tokens), hidden, asked)


def feed_together(spans, frames, asked=lambda tokens: range(len(tokens))):
    """Send each session's tokens of `frames` in one batch per span, and return its logits or its error."""
    results = dict.fromkeys(frames)
    for stage, span in enumerate(spans):
        live = {session: result for session, result in results.items() if not isinstance(result, Exception)}
        batch = [each.rows(stage, frames[each], result and result.hidden, asked(frames[each])) for each, result in live.items()]
        [outputs] = span.compute(batch)
        results |= zip(live, outputs, strict=True)
    for session, tokens in frames.items():
        session.tokens += tokens
    return [each if isinstance(each, Exception) else torch.from_numpy(each.scores) for each in results.values()]


def assert_own_logits(tiny, frames, found, tolerance=3e-5):
    """Assert that each session got the logits that transformers gives for its tokens alone."""
    for (session, tokens), logits in zip(frames.items(), found, strict=True):
        torch.testing.assert_close(logits, tiny.logits(session.tokens)[-len(tokens) :], rtol=0.0, atol=tolerance)
