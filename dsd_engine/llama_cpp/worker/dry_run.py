"""Loads a GGUF file without its weights, to learn whether this llama.cpp would load it with them.

    dry run     path: llama.cpp checks the architecture, the hyperparameters and each tensor's shape, and builds the graph
                name: the model's name for errors. only: "vocabulary", or "tensors" without a graph, MTP layers included
                kv_cache_type: that of the graph
                -> has_state: whether the model is recurrent or hybrid
"""

import ctypes as C
import os
from functools import partial

from dsd_engine.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_engine.llama_cpp.ipc.replies import DryRun, reply_with
from dsd_engine.llama_cpp.native.library import Library
from dsd_engine.llama_cpp.worker.context import GGML_TYPES
from dsd_engine.llama_cpp.worker.error_log import collect_errors, load_failure
from dsd_engine.llama_cpp.worker.fused_ops import create_context

CELLS, ROWS = 256, 8
"""The size of the context. Nothing is allocated for it either."""


def answers(library: Library) -> dict[str, RequestHandler]:
    return {"dry run": partial(_dry_run, library)}


def _dry_run(library: Library, request: Message) -> Message:
    calls, fields = library.calls, request.fields
    params, no_gpus = calls.llama_model_default_params(), (C.c_void_p * 1)()
    params.devices, params.no_alloc, params.vocab_only = C.addressof(no_gpus), True, fields["only"] == "vocabulary"
    params.load_mtp = fields["only"] == "tensors"
    params.load_mode, params.use_mmap = 0, False  # the old and the new name of one setting
    with collect_errors() as errors:
        model = calls.llama_model_load_from_file(os.fsencode(fields["path"]), params)
    if model is None:
        raise load_failure(f"load {fields['name']}", errors)
    try:
        if not fields["only"]:
            settings = calls.llama_context_default_params()
            settings.n_ctx, settings.n_batch, settings.n_ubatch, settings.n_threads = CELLS, ROWS, ROWS, 1
            settings.kv_unified, settings.op_offload = True, False
            settings.type_k = settings.type_v = GGML_TYPES[fields["kv_cache_type"]]
            with collect_errors() as errors:
                context = create_context(calls, model, settings)
            if context is None:
                raise load_failure(f"run {fields['name']}", errors)
            calls.llama_free(context)
        return reply_with(DryRun(bool(calls.llama_model_is_recurrent(model) or calls.llama_model_is_hybrid(model))))
    finally:
        calls.llama_model_free(model)
