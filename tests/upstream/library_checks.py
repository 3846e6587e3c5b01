"""Checks the library in DSD_LLAMA_LIBRARY: its exports, its log lines, and a tiny model of each family.

`python -m tests.upstream.library_checks FOLDER [FAMILY...]` prints a line of JSON for each check: its name and its failures.
Each check runs in a forked process, since llama.cpp aborts on many faults.
"""

import ctypes as C
import json
import os
import resource
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np

from dsd_core.errors import DsdError, UnsupportedModel
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.pass_plan import REMOVE, pack_plan
from dsd_engine.llama_cpp.native.library import CPP_NAMES, SUFFIX, Library, find, open_library
from dsd_engine.llama_cpp.recurrent.pool import SequencePool
from dsd_engine.llama_cpp.source import find as find_model
from dsd_engine.llama_cpp.worker import error_log, fused_ops
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.families import FAMILIES
from dsd_engine.weights.gguf.format import encode, lay_out
from tests.engine.llama_cpp.recurrent.random_trees import chain_errors
from tests.engine.llama_cpp.recurrent.tiny_hybrid import TinyHybrid
from tests.engine.weights.gguf.chain_process import Comparison, Stage, whole
from tests.engine.weights.gguf.tiny_models import ALL, VOCABULARY, make
from tests.engine.weights.gguf.try_cuts import isolated
from tests.faults.gguf.test_architectures import ROUNDING
from tests.faults.gguf.test_decode_work import NEVER_REUSED
from tests.faults.gguf.test_rollback import ROLLED_BACK
from tests.upstream.functions import SINCE_1_0, called_functions
from tests.upstream.source import architecture_of

PROMPT_ROWS, EQUAL_PASSES, DRAFT_ROWS = 12, 6, 3
HYBRID_ROUNDS = 30
"""Enough for copies, swaps and rollbacks of each of four sessions."""


def check_exports(library: Library) -> list[str]:
    files = [library.path, *library.path.parent.glob(f"libggml-cpu*{SUFFIX}"), *library.path.parent.glob(f"libmtmd{SUFFIX}")]
    loaded = [C.CDLL(str(file)) for file in files]

    def is_exported(name: str) -> bool:
        return any(hasattr(file, symbol) for file in loaded for symbol in (name, CPP_NAMES.get(name, name)))

    # A build from source leaves mtmd out.
    wanted = [name for name in called_functions() if not name.startswith("mtmd") or is_exported("mtmd_default_marker")]
    optional = () if library.release.quirks.rolls_back_states else SINCE_1_0
    return [f"{name} is not exported" for name in wanted if not is_exported(name) and name not in optional]


def check_log(library: Library, folder: Path) -> list[str]:
    """Check the lines that steer `fused_ops.py`, its environment variable, and the refusal of an unknown architecture."""
    make(library, "llama", path := folder / "logged.gguf")

    def log_of_a_new_context() -> bytes:
        lines: list[bytes] = []
        with error_log.watch_log(lines.append):
            Stage(library, whole(find_model(str(path)), path)).close()
        return b"".join(lines)

    log = log_of_a_new_context()
    patterns = fused_ops._PROBES_BEGIN, fused_ops._GRAPH_BEGINS
    failures = [f"no line matches {pattern.pattern.decode()!r}" for pattern in patterns if not pattern.search(log)]
    if library.release.quirks.rolls_back_states:
        if fused_ops.KV_ROWS_ENABLED not in log:
            failures.append(f"no line says {fused_ops.KV_ROWS_ENABLED.decode()!r}")
        os.environ[fused_ops.NO_KV_ROWS] = "1"
        if fused_ops.KV_ROWS_ENABLED in log_of_a_new_context():
            failures.append(f"{fused_ops.NO_KV_ROWS} has no effect")

    path.write_bytes(lay_out({"general.architecture": encode("unheard-of")}, {}).header)
    with error_log.collect_errors() as errors:
        library.calls.llama_model_load_from_file(bytes(path), library.calls.llama_model_default_params())
    if not isinstance(error_log.load_failure("load it", errors), UnsupportedModel):
        failures.append(f"an unknown architecture is refused in new words: {error_log.reason_of(errors)}")
    return failures


def check_family(library: Library, name: str, folder: Path) -> list[str]:
    make(library, name, path := folder / f"{name}.gguf")
    comparison = Comparison(library, path)
    failures = [
        f"the cut at {cut} changes the logits by {difference:.2g}"
        for cut, difference in comparison.differences().items()
        if not difference <= ALL[name].deviation
    ]
    failures += _check_reuse(library, path, name)
    if FAMILIES[architecture_of(name)].is_recurrent:
        return failures + _check_state_rollback(library, path, name)
    return failures + _check_cache_rollback(library, comparison, name)


def _check_reuse(library: Library, path: Path, name: str) -> list[str]:
    tokens = np.arange(PROMPT_ROWS, dtype=np.int32)
    with closing(Stage(library, whole(find_model(str(path)), path))) as stage:
        stage(tokens, 0)
        for position in range(PROMPT_ROWS, PROMPT_ROWS + EQUAL_PASSES):
            stage(tokens[:1], position)
        reused = stage._ask["load"].__self__.count_graphs(Message("count")).fields["reused"]
    if reused < EQUAL_PASSES - 1 and architecture_of(name) not in NEVER_REUSED:
        return [f"only {reused} of {EQUAL_PASSES} equal passes reuse their graph"]
    return []


def _check_cache_rollback(library: Library, comparison: Comparison, name: str) -> list[str]:
    """Compare the whole model with spans that compute a rejected draft, and remove it, before each pass."""

    def after_rejected_draft(stage: Stage, rows: np.ndarray, start: int, compute=Stage.__call__) -> np.ndarray:
        draft = np.resize(rows, (DRAFT_ROWS, *rows.shape[1:]))
        compute(stage, -draft if draft.ndim == 2 else (draft + 1) % VOCABULARY, start)
        positions, ones = range(start, start + len(rows)), [True] * len(rows)
        plan = pack_plan([(REMOVE, 0, start, 0, 0)], positions, [[0]] * len(rows), ones)
        return stage._ask["compute"](Message("compute", {}, [plan, rows])).arrays[0].copy()

    with patch.object(Stage, "__call__", after_rejected_draft):
        difference = max(comparison.differences().values())
    return [] if difference <= ALL[name].deviation else [f"rejected drafts change the logits by {difference:.2g}"]


def _check_state_rollback(library: Library, path: Path, name: str) -> list[str]:
    """Compare the whole model with spans in real workers, whose sessions have their drafts rejected at random."""
    rollbacks = []

    def counted(pool: SequencePool, states: list, on_pass=SequencePool.on_pass) -> None:
        rollbacks.extend(state for state in states if state.excess)
        on_pass(pool, states)

    make(library, name, path := path.with_suffix(".chat.gguf"), chat=True)
    model = TinyHybrid(path)
    with closing(model.whole), model.chain() as chain, patch.object(SequencePool, "on_pass", counted):
        errors = chain_errors(chain, model.whole, HYBRID_ROUNDS)
    # Rounding can flip the choice of an expert. A wrong state spoils a whole frame or more.
    error = np.quantile(errors, 0.98 if "expert_count" in ALL[name].settings else 1.0)
    failures = [] if error < ROUNDING else [f"rejected drafts change the logits by {error:.2g}"]
    if library.release.quirks.rolls_back_states and architecture_of(name) in ROLLED_BACK and not rollbacks:
        failures.append("its states are replayed instead of rolled back")
    return failures


def main() -> None:
    folder, names = Path(sys.argv[1]), sys.argv[2:]
    answers = os.fdopen(os.dup(1), "w")  # The library may print too.
    os.dup2(2, 1)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

    def report(subject: str, failures: list[str] | str) -> None:
        print(json.dumps([subject, [failures] if isinstance(failures, str) else failures]), file=answers, flush=True)

    try:
        library = open_library(find(), error_log.on_log)
    except DsdError as error:
        return report("library", error.cause)
    report("version", [library.release.llama, library.release.ggml])
    checks: dict[str, Callable[[], list[str]]] = {
        "exports": partial(check_exports, library),
        "log": partial(check_log, library, folder),
        **{name: partial(check_family, library, name, folder) for name in names},
    }
    for subject, check in checks.items():
        report(subject, isolated(check))
        span_files.remove_stale(0)  # Each new span file would scan all the earlier ones.


if __name__ == "__main__":
    main()
