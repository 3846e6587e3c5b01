"""Prints as JSON what decode passes hand to a GPU, in DSD and in llama.cpp alone.

The arguments are the device, a folder for the models, and optionally their families. It takes the halves of each tiny model.
The real backend splits and reorders their graphs, but no node is computed.
"""

import ctypes as C
import json
import os
import re
import sys
from collections import Counter
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import numpy as np

from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.pass_plan import pack_plan
from dsd_engine.llama_cpp.ipc.worker_warnings import ROUTINE
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.private_abi import Graph
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.llama_cpp.worker import cpu_fallbacks, error_log, graph_runner
from dsd_engine.llama_cpp.worker.batch import PassPlan
from dsd_engine.llama_cpp.worker.graph_runner import SIZING_NODES, P, known_devices, wrap
from dsd_engine.llama_cpp.worker.plain_passes import reused_graphs
from dsd_engine.weights.gguf import span_files
from tests.engine.llama_cpp.recurrent.tiny_hybrid import halves_of
from tests.engine.weights.gguf.chain_process import PROCESSOR, Stage
from tests.engine.weights.gguf.tiny_models import ALL, make

PROMPT, STEPS = 12, 3


class Launches:
    """Replaces the computation of every backend with a record of the graphs that it is given."""

    def __init__(self, calls):
        self.graphs = []
        """For each graph: whether it is the GPU's, its length, and whether it has a matrix product."""
        self.operations = set()
        """The names of the operations in all graphs."""
        calls.declare({"ggml_op_desc": (C.c_char_p, P)})
        self._calls = calls
        self._hooks = [wrap(each, graph_runner.INIT_BACKEND, C.CFUNCTYPE(P, P, P), self._init) for each in known_devices(calls)]

    def _init(self, original, device, params):
        backend = original(device, params)
        self._hooks.append(wrap(backend, graph_runner.GRAPH_COMPUTE, C.CFUNCTYPE(C.c_int, P, P), self._record))
        return backend

    def _record(self, _, backend, address):
        graph = Graph.from_address(address)
        operations = {self._calls.ggml_op_desc(node).decode() for node in (P * graph.n_nodes).from_address(graph.nodes)}
        is_gpus = self._calls.ggml_backend_name(backend) != b"CPU"
        self.graphs.append((is_gpus, graph.n_nodes, any("MUL_MAT" in operation for operation in operations)))
        self.operations |= operations
        return graph_runner.SUCCESS

    def count(self, decode, reused):
        """Count the launches of the last of some decode passes, and the new graphs of all."""
        decode(PROMPT, 0)
        for position in range(PROMPT, PROMPT + STEPS):
            self.graphs.clear()
            decode(1, position)
        on_gpu = [(nodes, has_product) for is_gpus, nodes, has_product in self.graphs if is_gpus]
        unlimited = [nodes for (_, has_product), (nodes, _) in pairwise(on_gpu) if not has_product and nodes > SIZING_NODES]
        return {
            "new_graphs": STEPS - reused(),
            "gpu_launches": len(on_gpu),
            "cpu_launches": len(self.graphs) - len(on_gpu),
            "unlimited_launches": len(unlimited),
        }


def in_dsd(opened, launches, file, device):
    with closing(Stage(opened, file, device)) as stage:
        span = stage._ask["load"].__self__

        def decode(rows, start):
            stage(np.zeros((rows, file.hidden_size), np.float32) if file.layers.start else np.zeros(rows, np.int32), start)

        return launches.count(decode, lambda: span.count_graphs(Message("count")).fields["reused"])


def in_llama_cpp(calls, launches, file):
    """Use the defaults of a model and a context, as llama-cli does."""
    model = calls.llama_model_load_from_file(os.fsencode(file.path), calls.llama_model_default_params())
    params = calls.llama_context_default_params()
    if library.metadata_of(calls, model, "general.architecture") == "minimax-m3":
        # Its attention is then dense, as in DSD. The sparse graph aborts for a span that has only the first, dense layers.
        params.kv_unified, params.n_seq_max = True, 2
    context = calls.llama_init_from_model(model, params)

    def decode(rows, start):
        plan = PassPlan(pack_plan([], range(start, start + rows), [[0]] * rows, [True] * rows))
        assert not calls.llama_decode(context, plan.batch(np.zeros(rows, np.int32)))

    counts = launches.count(decode, lambda: reused_graphs(calls, context))
    calls.llama_free(context)
    calls.llama_model_free(model)
    return counts


def survey(opened, launches, path, device, warnings):
    model, sums = find(str(path)), {"dsd": Counter(), "llama.cpp": Counter()}
    runtime, warned = GgufRuntime(PROCESSOR, model.shape, model.weights, model.cutter), set()
    launches.operations.clear()
    for layers in halves_of(model):
        file, _ = runtime.span_file(layers)
        sums["llama.cpp"].update(in_llama_cpp(opened.calls, launches, file))
        warnings.clear()
        sums["dsd"].update(in_dsd(opened, launches, file, device))
        warned |= {line for line in warnings if not ROUTINE.search(line)}
    fallbacks = re.findall(r"this model's (\w+), so that part of its layers falls back", " ".join(warned))
    found = {"warnings": sorted(warned), "fallbacks": fallbacks, "operations": sorted(launches.operations)}
    return {**sums, "spans": len(halves_of(model)), **found}


def main():
    warnings, found, device, folder = [], {}, sys.argv[1], Path(sys.argv[2])

    @library.OnLog
    def on_log(level, text, data):
        warnings.append(text.decode()) if level == error_log.WARNING else error_log.on_log(level, text, data)

    cpu_fallbacks.log_warning = warnings.append
    span_files.root = lambda: folder
    opened = library.open_library(library.find(), on_log)
    launches = Launches(opened.calls)
    for family in sys.argv[3:] or ALL:
        make(opened, family, path := folder / f"{family}.gguf")
        found[family] = survey(opened, launches, path, device, warnings)
    print(json.dumps(found), flush=True)
    os._exit(0)  # The devices still point to the hooks.


if __name__ == "__main__":
    main()
