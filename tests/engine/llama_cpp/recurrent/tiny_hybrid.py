"""A tiny random model of any family, usable wherever tests take a `TinyModel`."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from dsd_client import Result
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import GgufModel, find
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.weights.gguf import span_files
from tests.engine.llama_cpp.recurrent.random_trees import prefill
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf.tiny_models import write

NEAR_TIE = 0.1


def halves_of(model: GgufModel) -> list[range]:
    """Return the most even cut in two, or the whole model if it cannot be split."""
    end, allows = model.shape.num_layers, model.cutter.allows
    borders = [at for at in range(1, end) if allows(range(at)) and allows(range(at, end))]
    borders.sort(key=lambda at: abs(2 * at - end))
    return [range(*ends) for ends in pairwise([0, *borders[:1], end])]


class TinyHybrid:
    def __init__(self, path: Path) -> None:
        self.source = find(str(path))
        self.layers = range(self.source.shape.num_layers)
        self.whole = self.runtime().load(self.layers)

    def __str__(self) -> str:
        return self.source.name

    def runtime(self, **options: Any) -> GgufRuntime:
        return GgufRuntime(PROCESSOR, self.source.shape, self.source.weights, self.source.cutter, **options)

    @property
    def halves(self) -> list[range]:
        return halves_of(self.source)

    @contextmanager
    def chain(self, **options: Any) -> Iterator[list[LlamaSpan]]:
        with ExitStack() as stack:
            yield [stack.enter_context(closing(self.runtime(**options).load(layers))) for layers in self.halves]

    def assert_greedy(self, prompt: Sequence[int], answer: Sequence[int]) -> None:
        """Every token is the whole model's choice, up to near ties. In a mixture, rounding may give one token other experts."""
        logits = prefill(self.whole, [*prompt, *answer[:-1]], len(answer))
        losses = logits.max(axis=1) - logits[np.arange(len(answer)), answer]
        assert (losses > NEAR_TIE).sum() <= ("expert_count" in self.source.cutter.model.values and len(answer) > 16), losses

    def log_prob_errors(self, prompt: Sequence[int], result: Result) -> np.ndarray:
        """Return how far each token's log-probability is from the whole model's."""
        logits = prefill(self.whole, [*prompt, *result.token_ids[:-1]], len(result.tokens))
        expected = logits[np.arange(len(logits)), result.token_ids] - np.logaddexp.reduce(logits, axis=1)
        return abs(expected - [token.log_prob for token in result.tokens])


@contextmanager
def tiny_hybrid(family: str, folder: Path) -> Iterator[TinyHybrid]:
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(span_files, "root", lambda: folder)
        model = TinyHybrid(write(family, folder / f"{family}.gguf", chat=True))
        with closing(model.whole):
            yield model
