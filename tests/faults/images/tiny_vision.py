"""Tiny models with their reference logits, and sessions with images on a chain of their spans."""

import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from functools import cache
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from dsd_core.speculation.frames import Frame, FrameRow
from dsd_core.speculation.images import chunk_ranges
from dsd_core.speculation.stage_tree import StageTree
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.interface import TreeRows
from dsd_engine.weights.gguf import span_files
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.faults.images.whole_model import prompts

ROUNDING = 0.03
"""The error of logits that another batching explains. Their spread is about 1, and a wrong position or mask is off by more."""
CAPACITY = 400


class TinyVision:
    def __init__(self, family, folder):
        self.path = folder / f"{family}.gguf"
        command = [sys.executable, "-m", "tests.faults.images.whole_model", family, str(self.path)]
        subprocess.run(command, cwd=Path(__file__).resolve().parents[3], check=True)
        self.prompts, self.expected = prompts(family), dict(np.load(f"{self.path}.npz"))
        self.source = find(str(self.path))
        self.num_layers = self.source.shape.num_layers

    def __str__(self):
        return str(self.path)

    @property
    def finest(self):
        """The borders of the longest chain that placement may choose."""
        longest = {0: []}
        for stop in range(1, self.num_layers + 1):
            if starts := [start for start in longest if range(start, stop) not in self.source.cutter.refused]:
                longest[stop] = [*max((longest[start] for start in starts), key=len), stop]
        return longest[self.num_layers][:-1]

    @property
    def halves(self):
        border = min(self.finest, key=lambda border: abs(2 * border - self.num_layers))
        return [range(border), range(border, self.num_layers)]

    def runtime(self):
        return GgufRuntime(PROCESSOR, self.source.shape, self.source.weights, self.source.cutter)

    @contextmanager
    def chain(self, *borders):
        with ExitStack() as stack:
            layers = pairwise([0, *borders, self.num_layers])
            yield [stack.enter_context(closing(self.runtime().load(range(*ends)))) for ends in layers]

    def error(self, name, logits):
        """Return the largest error of the logits, given by position."""
        return max(abs(row - self.expected[name][position]).max() for position, row in logits.items())


@contextmanager
def tiny_models(folder):
    """Yield a function that returns a family's model, which is written once."""
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(span_files, "root", lambda: folder)
        patch.setenv("OMP_NUM_THREADS", "1")
        yield cache(lambda family: TinyVision(family, folder))


class Session:
    """A prompt on a chain of spans. The row at position p has the id p + 1."""

    def __init__(self, chain, prompt, kv_caches=None, cached=0):
        self.chain, self.prompt = chain, prompt
        self.kv_caches = kv_caches or [span.reserve(CAPACITY) for span in chain]
        self.trees = [StageTree(CAPACITY, prompt.tokens[:cached], prompt.images) for _ in chain]

    def frame(self, positions, keep=None):
        """Only the rows of non-causal images want no verdict."""
        silent = {place for image in self.prompt.images if not image.is_causal for place in range(image.start, image.stop)}
        rows = tuple(FrameRow(place + 1, place, self.prompt.tokens[place], place not in silent) for place in positions)
        return Frame(rows, rows[-1].id if keep is None else keep)

    def frames(self, start, stop, most=512):
        positions = range(start, stop)
        parts = chunk_ranges(self.prompt.images, positions, most, most)
        return [self.frame(positions[part.start : part.stop]) for part in parts]

    def prefill(self, start, stop, most=512):
        """Return the logits by position."""
        frames = self.frames(start, stop, most)
        return {row - 1: logits for frame in frames for row, logits in compute({self: frame})[0].items()}

    def rows(self, stage, frame, hidden):
        embeddings = [self.prompt.embeddings[row.id - 1] for row in frame.nodes if row.id - 1 in self.prompt.embeddings]
        self.trees[stage].register(frame, np.stack(embeddings) if embeddings and not stage else None)
        return TreeRows.placed(self.kv_caches[stage], frame, self.trees[stage].place(frame), hidden)

    def close(self):
        for kv_cache in self.kv_caches:
            kv_cache.close()


def compute(frames):
    """Run a frame of each session as one batch, and return each one's logits by row id. Raises any session's error."""
    hidden = dict.fromkeys(frames)
    for stage, span in enumerate(next(iter(frames)).chain):
        batch = [session.rows(stage, frame, hidden[session]) for session, frame in frames.items()]
        outputs = [output for group in span.compute(batch) for output in group]
        for output in outputs:
            if isinstance(output, Exception):
                raise output
        hidden = {session: output.hidden for session, output in zip(frames, outputs, strict=True)}
    asked = ([row.id for row in frame.nodes if row.wants_verdict] for frame in frames.values())
    return [dict(zip(ids, output.scores, strict=True)) for ids, output in zip(asked, outputs, strict=True)]
