"""Starts a worker process and loads a draft model into it."""

from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from dsd_core.errors import Code, PeerLost, UnsupportedModel
from dsd_core.speculation.drafting.translation.translator import Translator
from dsd_engine.llama_cpp.drafter.client import DraftWorker
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.loans.drafter import borrow, is_reclaimed
from dsd_engine.llama_cpp.loans.projector import drafter_loan
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.interface import Runtime
from dsd_engine.model.loading_bar import loading_bar
from dsd_engine.weights.hub.file_stamp import file_stamp, require_unchanged
from dsd_engine.weights.retention.in_use import FileClaim


def start_worker(
    runtime: Runtime, thread: ComputeThread, cache_bytes: int, loan: Path | None = None, translator: Translator | None = None
) -> DraftWorker | None:
    """Load a runtime's whole model as a drafter, or return None if it is not llama.cpp's. Raises what loading raises."""
    if not isinstance(runtime, GgufRuntime):
        return None
    with ExitStack() as on_failure, loading_bar("the drafter") as progress:
        file, lease = runtime.span_file(range(runtime.shape.num_layers), progress, may_link=True)
        claim = FileClaim([lease])
        on_failure.callback(claim.close)
        start = partial(_start, file.path, file_stamp(file.path), runtime.device, cache_bytes, loan, translator)
        worker = DraftWorker(start, thread)
        claim.attach_to(worker)
        on_failure.pop_all()
    return worker


def has_given_way(device: str, loan: Path | None) -> bool:
    """Return whether the memory of a drafter on `device` is reclaimed, by the node of its `loan` or by a projector."""
    return is_reclaimed(loan) or (device != "cpu" and is_reclaimed(drafter_loan()))


def _start(
    path: Path, stamp: str, device: str, cache_bytes: int, loan: Path | None, translator: Translator | None
) -> WorkerProcess:
    """Return a worker with the model loaded, or one that has ended if its memory is reclaimed."""
    require_unchanged(path, stamp)
    with ExitStack() as on_failure:
        process = WorkerProcess.start()
        on_failure.callback(process.close)
        if loan:
            borrow(loan, process)
        if device != "cpu":
            with suppress(OSError):  # Without a data directory, no projector can ask for its memory.
                borrow(drafter_loan(), process)
        vocabularies = translator.arrays if translator else ()
        try:
            process.ask("drafter load", *vocabularies, path=str(path), device=device, cache_bytes=cache_bytes)
        except PeerLost as error:  # llama.cpp aborted: the file is not what it expects
            if error.code == Code.MEMORY_RECLAIMED:
                return process
            raise UnsupportedModel(f"the drafter cannot be loaded: {error.cause}", "choose another") from error
        on_failure.pop_all()
    return process
