"""Decides from a model's header, before any weight is downloaded, whether llama.cpp loads it (`worker/dry_run.py`)."""

from contextlib import suppress

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.planning.hollow_loads import hollow_loads
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.model.interface import Model, Runtime
from dsd_engine.model.memory_options import DEFAULT_MEMORY_OPTIONS, MemoryOptions
from dsd_engine.weights.gguf.cuts import Cutter
from dsd_engine.weights.gguf.families import ANOTHER_HYBRID

SMALL_MODEL_BYTES = 1 << 30
"""Up to this size, little is lost if a model fails only when it is loaded."""


def require_loadable(model: Model, options: MemoryOptions = DEFAULT_MEMORY_OPTIONS, *, even_if_small: bool = False) -> bool:
    """Load all layers of a GGUF model without weights, a few at a time. Raises UnsupportedModel or InvalidWeights.

    Return False if that was skipped, as on a full disk.
    """
    if not isinstance(model, GgufModel):
        return False
    is_small = sum(file.size for file in model.weights.files) <= SMALL_MODEL_BYTES
    if is_small and model.cutter.family.is_listed and not even_if_small:
        return False
    with hollow_loads(model.name, options) as run:
        cutter = model.cutter.with_quirks(run.worker.quirks)
        for layers in _shortest_spans(cutter):
            has_state = run.load(cutter.cut(layers), f"layers {layers.start}:{layers.stop} of {model.name}")
            if has_state and not cutter.is_recurrent:
                why = "keeps a recurrent state whose rollback is untested"
                raise UnsupportedModel(f"{model.architecture} {why}", ANOTHER_HYBRID)
        # A node needs no tokenizer, but every client fails on a kind that llama.cpp lacks.
        if model.weights.header.value("tokenizer.ggml.pre") is not None:
            with suppress(InvalidWeights):
                run.load_file(model.vocabulary_file(), f"the tokenizer of {model.name}", only="vocabulary")
        return True
    return False


def require_loadable_head(runtime: Runtime) -> None:
    """Load a runtime's draft head without weights, unless both it and the model are on this machine."""
    if not isinstance(runtime, GgufRuntime) or (plan := runtime.head) is None:
        return
    if plan.source.are_local and plan.weights.are_local:
        return
    with hollow_loads(str(plan.source.file)) as run:
        cut = plan.own[0] if plan.own else plan.cutter.cut(_shortest_spans(plan.cutter)[-1])
        run.load(cut, f"the draft head in {plan.source.file}", only="tensors")


def _shortest_spans(cutter: Cutter) -> list[range]:
    """Divide the model into as many spans as it allows."""
    chains: dict[int, list[range]] = {0: []}
    for stop in range(1, cutter.num_layers + 1):
        if options := [[*chain, range(start, stop)] for start, chain in chains.items() if cutter.allows(range(start, stop))]:
            chains[stop] = max(options, key=len)
    return chains[cutter.num_layers]
