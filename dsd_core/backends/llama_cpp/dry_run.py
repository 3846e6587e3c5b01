"""Decides from a model's header, before any weight is downloaded, whether llama.cpp loads it (`worker/dry_run.py`)."""

import logging
import tempfile
from contextlib import closing, suppress
from pathlib import Path

from dsd_core.backends.llama_cpp.blank_weights import write_hollow
from dsd_core.backends.llama_cpp.model import GgufModel
from dsd_core.backends.llama_cpp.process import WorkerProcess
from dsd_core.errors import InvalidWeights, PeerLost, StorageFull, UnsupportedModel
from dsd_core.gguf.cuts import Cutter
from dsd_core.model.interface import Model

log = logging.getLogger(__name__)

SMALL_MODEL_BYTES = 1 << 30
"""A local model up to this size loads about as fast as its dry run."""
DRY_RUN_SECONDS = 60.0


def require_loadable(model: Model, *, even_if_small: bool = False) -> None:
    """Load all layers of a GGUF model without weights, a few at a time. Raises UnsupportedModel or InvalidWeights."""
    if not isinstance(model, GgufModel):
        return
    is_small = model.weights.are_local and sum(file.size for file in model.weights.files) <= SMALL_MODEL_BYTES
    if is_small and model.cutter.family.is_listed and not even_if_small:
        return
    try:
        with closing(WorkerProcess.start()) as worker:
            _try_layers(worker, model)
            _try_tokenizer(worker, model)
    except PeerLost as error:  # a failed assertion
        cause = str(error).rpartition("; ")[0]
        raise UnsupportedModel(f"{model.name} cannot be loaded: {cause}; choose another model, or update DSD") from None
    except (OSError, StorageFull) as error:  # A file system without holes may have no space for a blank file.
        log.info("%s cannot be checked before it is loaded: %s", model.name, error)


def _try_layers(worker: WorkerProcess, model: GgufModel) -> None:
    cutter = model.cutter.with_quirks(worker.quirks)
    with tempfile.TemporaryDirectory(prefix="dsd-", ignore_cleanup_errors=True) as directory:
        path = Path(directory, "blank.gguf")
        for layers in _shortest_spans(cutter):
            write_hollow(path, cutter.cut(layers))
            name = f"layers {layers.start}:{layers.stop} of {model.name}"
            reply = worker.ask("dry run", patience=DRY_RUN_SECONDS, path=str(path), name=name, vocab_only=False)
            if reply.fields["has_state"] and not cutter.is_recurrent:
                why = "keeps a recurrent state whose rollback is untested"
                raise UnsupportedModel(f"{model.architecture} {why}; choose another hybrid, such as qwen35 or lfm2")


def _try_tokenizer(worker: WorkerProcess, model: GgufModel) -> None:
    """Raise UnsupportedModel for a kind of tokenizer that llama.cpp lacks. A node needs none, but every client does."""
    if model.weights.header.value("tokenizer.ggml.pre") is not None:
        with suppress(InvalidWeights):
            path, name = str(model.vocabulary_file()), f"the tokenizer of {model.name}"
            worker.ask("dry run", patience=DRY_RUN_SECONDS, path=path, name=name, vocab_only=True)


def _shortest_spans(cutter: Cutter) -> list[range]:
    """Divide the model into as many spans as it allows."""
    chains: dict[int, list[range]] = {0: []}
    for stop in range(1, cutter.num_layers + 1):
        if options := [[*chain, range(start, stop)] for start, chain in chains.items() if cutter.allows(range(start, stop))]:
            chains[stop] = max(options, key=len)
    return chains[cutter.num_layers]
