"""Loads span files without their weights (`worker/dry_run.py`), to learn before a download what llama.cpp does with them."""

import logging
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from dsd_core.errors import PeerLost, StorageFull, UnsupportedModel
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.ipc.replies import DryRun
from dsd_engine.llama_cpp.planning.blank_weights import write_hollow
from dsd_engine.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions
from dsd_engine.weights.gguf.cuts import Cut

log = logging.getLogger(__name__)

DRY_RUN_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class HollowLoader:
    worker: WorkerProcess
    directory: Path
    kv_cache_type: str

    def load(self, cut: Cut, name: str, only: str = "") -> bool:
        """Load a span file without weights, and return whether it has recurrent layers."""
        write_hollow(self.directory / "blank.gguf", cut)
        return self.load_file(self.directory / "blank.gguf", name, only)

    def load_file(self, path: Path, name: str, only: str) -> bool:
        fields = {"path": str(path), "name": name, "only": only, "kv_cache_type": self.kv_cache_type}
        return DryRun(**self.worker.ask("dry run", patience=DRY_RUN_SECONDS, sequel=None, **fields).fields).has_state


@contextmanager
def hollow_loads(name: str, options: MemoryOptions = DEFAULT_MEMORY_OPTIONS) -> Iterator[HollowLoader]:
    """Yield a loader in a new worker. Raises UnsupportedModel if llama.cpp aborts."""
    try:
        with (
            tempfile.TemporaryDirectory(prefix="dsd-", ignore_cleanup_errors=True) as directory,
            closing(WorkerProcess.start(environment=kv_environment(options))) as worker,
        ):
            try:
                yield HollowLoader(worker, Path(directory), options.kv_cache_type)
            except (OSError, StorageFull) as error:  # A file system without holes may have no space for a blank file.
                log.info("%s cannot be checked before it is loaded: %s", name, error)
    except PeerLost as error:  # a failed assertion
        remedies = *kv_remedies(options), "choose another model, or update DSD"
        raise UnsupportedModel(f"{name} cannot be loaded: {error.cause}", *remedies) from None


def runnable_options(cut: Cut, name: str, options: MemoryOptions) -> MemoryOptions:
    """Return options with which llama.cpp can build a span's graph. Raises UnsupportedModel or InvalidWeights.

    It rotates keys and values before it quantises them, but reserves no graph nodes for that. So it aborts at some depths of a
    model with few tensors per layer, such as Phi-4. Those spans do without the rotation.
    """
    if options.kv_cache_type == "f16":
        return options
    try:
        with hollow_loads(name, options) as loader:
            loader.load(cut, name)
    except UnsupportedModel:
        options = replace(options, rotates_kv=False)
        with hollow_loads(name, options) as loader:
            loader.load(cut, name)
    return options


def kv_environment(options: MemoryOptions) -> dict[str, str]:
    """Return the variables of a worker whose KV cache has these options."""
    return {} if options.rotates_kv else {"LLAMA_ATTN_ROT_DISABLE": "1"}


def kv_remedies(options: MemoryOptions) -> list[str]:
    """Return the first remedy for an abort of llama.cpp, if a quantised KV cache may be its cause."""
    return [] if options.kv_cache_type == "f16" else ["leave --kv-cache-type out"]
