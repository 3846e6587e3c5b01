"""Tries every cut of an architecture, whatever DSD's rules say, and prints which ones give the whole model's logits.

python -m tests.engine.weights.gguf.try_cuts ARCHITECTURE|FILE.gguf [--like FAMILY]
"""

import argparse
import json
import os
import re
import resource
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.native.library import Library, OnLog, find, open_library
from dsd_engine.llama_cpp.worker.error_log import ERROR, on_log
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.cuts import Cutter
from dsd_engine.weights.gguf.families import FAMILIES, RECURRENT, Family
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from tests.engine.weights.gguf.chain_process import Comparison
from tests.engine.weights.gguf.tiny_models import ALL, WINDOWED, make

BORROWED_LAYERS = 9
"""Enough for a pattern that llama.cpp hard-codes to repeat."""
Outcome = float | str
"""The largest difference of any logit, or why there is none."""
on_error = OnLog(lambda level, text, data: on_log(level, text, data) if level == ERROR else None)


def isolated(work: Callable[[], Any]) -> Any:
    """Return the result of `work` from a forked process, or its last words, since llama.cpp aborts on many wrong cuts."""
    with tempfile.TemporaryFile() as output:
        if not (child := os.fork()):
            os.dup2(output.fileno(), 2)
            try:
                os.write(2, f"\n{json.dumps(work())}".encode())
                os._exit(0)
            except Exception as error:
                os.write(2, f"\n{error.cause if isinstance(error, DsdError) else repr(error)}".encode())
            finally:
                os._exit(1)
        _, status = os.waitpid(child, 0)
        output.seek(0)
        last = output.read().decode(errors="replace").strip().rpartition("\n")[2]
    return (re.sub(r"(?<!\S)/\S*/|error loading model: ", "", last) or "llama.cpp crashed") if status else json.loads(last)


def write_tiny(library: Library, name: str, path: Path, like: str | None) -> None:
    """Write a tiny random model. An architecture without settings borrows the first that llama.cpp accepts."""
    is_known = name in ALL
    for lender in [name] if is_known else [like] if like else list(ALL):
        tiny = ALL[lender]
        # An optional sliding window often comes with a pattern that rules cuts out.
        borrowed = replace(tiny, architecture=name, settings={**WINDOWED, **tiny.settings})
        for layers in [tiny.layers] if is_known else [BORROWED_LAYERS, tiny.layers]:
            ALL[name] = tiny if is_known else replace(borrowed, layers=layers)
            if isolated(partial(make, library, name, path)) is None:
                print(f"a random model of {layers} layers, with the settings of {lender}")
                return
    sys.exit(f"{library.build} lacks {name} or its settings; add those to tiny_models.py in this folder, or name a file")


def compare(comparison: Comparison, borders: list[int]) -> float:
    comparison.cutter.require = lambda span: None
    with tempfile.TemporaryDirectory(dir=span_files.root()) as spans:
        span_files.root = lambda: Path(spans)
        return comparison.difference(borders)


def guesses(model: Hyperparameters) -> list[Family]:
    """Return rules to try for an unlisted architecture: one for each entry tensor that a listed one has."""
    is_recurrent = any(key.startswith(RECURRENT) for key in model.values)
    entries = dict.fromkeys(family.entry for family in FAMILIES.values())
    return [Family(entry=entry, is_recurrent=is_recurrent) for entry in entries]


def try_cuts(library: Library, path: Path, like: str | None, tolerance: float) -> bool:
    """Print the outcome of each cut. Return whether all cuts that DSD allows match."""
    weights = Weights.of([LocalFile.open(path)])
    model = Hyperparameters.of(weights.header, str(path))
    name, borders, allowed = model.architecture, range(1, model.num_layers), []
    if name in FAMILIES:
        allows = Cutter(model, weights.tensors, quirks=library.release.quirks).allows
        allowed = [at for at in borders if allows(range(at)) and allows(range(at, borders.stop))]

    def matches(outcome: Outcome) -> bool:
        return not isinstance(outcome, str) and outcome <= tolerance

    def verdict(outcome: Outcome) -> str:
        if isinstance(outcome, str):
            return f"fails: {outcome}"
        return f"{'matches' if matches(outcome) else 'differs'} (largest difference {outcome:.2g})"

    attempts = []
    for family in [FAMILIES[like or name]] if like or name in FAMILIES else guesses(model):
        FAMILIES[name] = family
        if isinstance(whole := isolated(lambda: bool(Comparison(library, path))), str):
            sys.exit(f"the uncut model fails: {whole}")
        comparison = Comparison(library, path)
        outcomes = {at: isolated(partial(compare, comparison, [at])) for at in borders}
        attempts.append((family, outcomes, matching := [at for at in borders if matches(outcomes[at])]))
        if matching:
            break
    family, outcomes, matching = attempts[-1 if matching else 0]
    print(f"{name} on {library.build}, with entry={family.entry!r} and exit={family.exit!r}")
    for at, outcome in outcomes.items():
        print(f"cut at {at}: {verdict(outcome)}")
    if len(matching) > 1:
        print(f"all matching cuts at once: {verdict(isolated(partial(compare, comparison, matching)))}")
    print(f"matching: {matching}\nallowed by DSD: {allowed}")
    return set(allowed) <= set(matching)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model", help="an architecture, or a small GGUF file")
    parser.add_argument("--like", choices=FAMILIES, metavar="FAMILY", help="take this family's settings and graph tensors")
    options = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", GGML_NO_BACKTRACE="1")
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with tempfile.TemporaryDirectory() as folder:
        span_files.root = lambda: Path(folder)
        try:
            library, path = open_library(find(), on_error), Path(options.model)
            tolerance = ALL[options.model].deviation if options.model in ALL else 0.0
            if path.suffix != ".gguf":
                write_tiny(library, options.model, path := Path(folder, "tiny.gguf"), options.like)
            if not try_cuts(library, path, options.like, tolerance):
                sys.exit("DSD allows a cut that does not match")
        except DsdError as error:
            sys.exit(str(error))


if __name__ == "__main__":
    main()
