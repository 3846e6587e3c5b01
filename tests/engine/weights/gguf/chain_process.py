"""A process that compares chains of spans with whole models: `python -m tests.engine.weights.gguf.chain_process FOLDER`.

It reads names of families, and answers each with a line of JSON: the largest difference of any score by where the model was
cut, or what was refused. Its parent outlives it: the library's asserts end the process that it runs in.
"""

import json
import os
import sys
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.pass_plan import pack_plan
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.native.library import Library, OnLog, open_library
from dsd_engine.llama_cpp.native.library import find as find_library
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import GgufModel, find
from dsd_engine.llama_cpp.trials.dry_run import require_loadable
from dsd_engine.llama_cpp.worker import context
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.span_file import SpanFile
from tests.engine.weights.gguf.tiny_models import VOCABULARY, make
from tests.scale import count

FRAMES = (24, 1, 1, 3, 4)
"""A prompt longer than the window, single steps and small frames."""
FEW_LAYERS = 12
PROCESSOR = Device("cpu", "", CPU, 0, 0, 0)


class Stage:
    """A span as the engine's worker has it, without the process around it."""

    def __init__(self, library: Library, file: SpanFile, device: str = "cpu") -> None:
        self._library = library
        self._ask = context.answers(library)
        self._ends = file.layers.stop == file.num_layers
        places = {"entry": file.entry, "exit": file.exit, "ends": self._ends, "kv_cache_type": "f16", "cpu_moe": False}
        places |= {"width": file.hidden_size, "recurrent": file.family.is_recurrent, "shares_cells": file.family.shares_cells}
        places["merged_streams"] = file.family.merged_streams
        self._ask["load"](Message("load", {"path": str(file.path), "device": device, "threads": 1, **places}))
        self._ask["resize"](Message("resize", {"cells": 256, "sequences": 32, "empty": True}))

    def __call__(self, rows: NDArray[Any], start: int) -> NDArray[np.float32]:
        count = len(rows)
        arrays = [pack_plan([], range(start, start + count), [[0]] * count, [True] * count), rows]
        return self._ask["compute"](Message("compute", {}, arrays)).arrays[0].copy()

    def close(self) -> None:
        """The worker never does this: it ends, and its span with it."""
        span: Any = self._ask["load"].__self__  # type: ignore[attr-defined]
        span._drop()
        self._library.calls.llama_model_free(span._model)


class Comparison:
    """A family's tiny model, whole and in spans."""

    def __init__(self, library: Library, path: Path) -> None:
        model = find(str(path))
        assert model is not None
        self._library = library
        self._model = model
        self.cutter = model.cutter.with_quirks(library.release.quirks)
        self._expected = self._scores([Stage(library, whole(model, path))])

    def differences(self) -> dict[str, float]:
        """Cut as finely as it may be, or into three if it is deep; larger runs add the middle border alone, then others."""
        layers, borders = self._model.shape.num_layers, self._borders()
        cuts = [self._finest() if layers <= FEW_LAYERS or not borders else self._thirds()]
        from_the_middle = sorted(borders[:: 1 + layers // FEW_LAYERS], key=lambda border: abs(2 * border - layers))
        cuts += [[border] for border in from_the_middle[: count(0, 1, layers)]]
        return {"+".join(map(str, cut)): self.difference(cut) for cut in cuts}

    def _borders(self) -> list[int]:
        layers, cutter = self._model.shape.num_layers, self.cutter
        return [at for at in range(1, layers) if cutter.allows(range(at)) and cutter.allows(range(at, layers))]

    def _finest(self) -> list[int]:
        """The borders of the longest chain."""
        longest: dict[int, list[int]] = {0: []}
        for stop in range(1, self._model.shape.num_layers + 1):
            starts = [start for start in longest if self.cutter.allows(range(start, stop))]
            if starts:
                start = max(starts, key=lambda start: len(longest[start]))
                longest[stop] = [*longest[start], stop]
        return longest[self._model.shape.num_layers][:-1]

    def _thirds(self) -> list[int]:
        layers = self._model.shape.num_layers
        pairs = [pair for pair in combinations(self._borders(), 2) if self.cutter.allows(range(*pair))]
        return list(min(pairs, key=lambda pair: max(pair[0], pair[1] - pair[0], layers - pair[1])))

    def difference(self, borders: list[int]) -> float:
        spans = [range(*ends) for ends in pairwise([0, *borders, self._model.shape.num_layers])]
        found = self._scores([self._stage(span) for span in spans])
        return float(np.nan_to_num(abs(found - self._expected), nan=np.inf).max())

    def _stage(self, span: range) -> Stage:
        file, _ = GgufRuntime(PROCESSOR, self._model.shape, self._model.weights, self.cutter).span_file(span)
        return Stage(self._library, file)

    def _scores(self, chain: list[Stage]) -> NDArray[np.float32]:
        random, start, scores = np.random.default_rng(1), 0, []
        for size in FRAMES:
            rows: NDArray[Any] = random.integers(0, VOCABULARY, size, np.int32)
            for stage in chain:
                rows = stage(rows, start)
            scores.append(rows)
            start += size
        for stage in chain:
            stage.close()
        return np.concatenate(scores)


def whole(model: GgufModel, path: Path) -> SpanFile:
    """The model's own file, as llama.cpp itself would be given it."""
    shape = model.shape
    sizes = shape.num_layers, shape.hidden_size, shape.vocab_size, shape.max_positions
    return SpanFile(path, range(shape.num_layers), *sizes, 0, 0, "", "", family=model.cutter.family)


def main() -> None:
    answers = os.fdopen(os.dup(1), "w")  # the library may print too
    os.dup2(2, 1)
    library = open_library(find_library())
    quiet = OnLog(lambda level, text, _: os.write(2, text) if level >= 4 else None)
    library.calls.llama_log_set(quiet, None)
    for line in sys.stdin:
        family = line.strip()
        path = Path(sys.argv[1], f"{family}.gguf")
        try:
            make(library, family, path)
            require_loadable(find(str(path)), even_if_small=True)
            answer: dict[str, float] | str = Comparison(library, path).differences()
        except (DsdError, AssertionError) as error:
            answer = str(error)
        span_files.remove_stale(0)  # Each new span file would scan all the earlier ones.
        print(json.dumps(answer), file=answers, flush=True)


if __name__ == "__main__":
    main()
