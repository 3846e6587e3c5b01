"""The parent's side of the keys that give each shape of a pass its own CUDA graph (`worker/graph_keys.py`)."""

import logging
from collections.abc import Sequence

from dsd_core.errors import PeerLost, TimedOut
from dsd_engine.llama_cpp.ipc.requests import Send, UseGraphKeys
from dsd_engine.llama_cpp.native.devices import Device
from dsd_engine.model.load_attempt import raise_if_abandoned
from dsd_engine.model.output_error import TOLERANCE
from dsd_engine.weights.gguf.llama_version import V1_0, LlamaVersion

log = logging.getLogger(__name__)

ONE_GRAPH = "only passes of one shape in a row replay a CUDA graph, which is slower"


def can_use_graph_keys(gpus: Sequence[Device], build: str) -> bool:
    """Return whether a span gets keys. Only llama.cpp 1.0 is known to drop its kept graphs with their scratch memory."""
    return LlamaVersion.of(build) >= V1_0 and any(gpu.backend == "cuda" for gpu in gpus)


def use_graph_keys(send: Send, *, starts: bool) -> str:
    """Have a new worker use keys. Return "", or what its self-test has found wrong; that worker must then be replaced."""
    try:
        error = send(UseGraphKeys(starts=starts)).relative_error
        if error <= TOLERANCE:  # NaN is wrong too
            return ""
        fault = f"passes that keep their CUDA graphs differ from plain ones by {error:.0%}"
    except (PeerLost, TimedOut) as failure:
        raise_if_abandoned()
        fault = f"passes that keep their CUDA graphs failed ({failure.cause})"
    log.warning("in the self-test, %s; %s", fault, ONE_GRAPH)
    return fault
