"""Per-release ctypes layouts of the structs that llama.cpp passes by value.

The structs change between releases, and one extra field shifts all later ones. A release is identified by `llama_version()` and
`ggml_version()`. Several builds may report the same versions, so `library.py` also checks each struct's default values at load
time. Builds that predate `llama_version()` are identified individually, by `ggml_commit()`.
"""

import ctypes as C
from dataclasses import dataclass
from typing import Any

from dsd_engine.weights.gguf.quirks import NO_QUIRKS, Quirks

Field = tuple[str, Any]
Struct = type[C.Structure]

F32 = 0
"""A value of ggml_type."""


class Batch(C.Structure):
    """The llama_batch struct, which holds the rows of one forward pass. It is the same in all supported releases."""

    _fields_ = (
        ("n_tokens", C.c_int32),
        ("token", C.c_void_p),
        ("embd", C.c_void_p),
        ("pos", C.c_void_p),
        ("n_seq_id", C.c_void_p),
        ("seq_id", C.c_void_p),
        ("logits", C.c_void_p),
    )


class Tensor(C.Structure):
    """The beginning of the ggml_tensor struct. It is the same in all supported releases."""

    _fields_ = (
        ("type", C.c_int32),
        ("buffer", C.c_void_p),
        ("ne", C.c_int64 * 4),
        ("nb", C.c_size_t * 4),
        ("op", C.c_int32),
        ("op_params", C.c_int32 * 16),
        ("flags", C.c_int32),
        ("src", C.c_void_p * 10),
        ("view_src", C.c_void_p),
        ("view_offs", C.c_size_t),
        ("data", C.c_void_p),
    )


class InitParams(C.Structure):
    """The ggml_init_params struct. It is the same in all supported releases."""

    _fields_ = (("mem_size", C.c_size_t), ("mem_buffer", C.c_void_p), ("no_alloc", C.c_bool))


def _model_params(*, before_gpu: tuple[Field, ...], after_vocabulary: tuple[Field, ...], last: tuple[Field, ...]) -> Struct:
    """Build a release's llama_model_params struct. Releases differ in the fields that control file loading."""
    fields = (
        ("devices", C.c_void_p),
        ("tensor_buft_overrides", C.c_void_p),
        ("n_gpu_layers", C.c_int32),
        ("split_mode", C.c_int32),
        *before_gpu,
        ("main_gpu", C.c_int32),
        ("tensor_split", C.c_void_p),
        ("progress_callback", C.c_void_p),
        ("progress_callback_user_data", C.c_void_p),
        ("kv_overrides", C.c_void_p),
        ("vocab_only", C.c_bool),
        *after_vocabulary,
        *((name, C.c_bool) for name in ("check_tensors", "use_extra_bufts", "no_host", "no_alloc")),
        *last,
    )
    return type("ModelParams", (C.Structure,), {"_fields_": fields})


def _context_params(
    *,
    after_yarn: tuple[Field, ...],
    after_types: tuple[Field, ...],
    outputs: tuple[Field, ...] = (("n_outputs_max", C.c_uint32), ("n_outputs_max_per_seq", C.c_uint32)),
    last: tuple[Field, ...] = (("ctx_other", C.c_void_p),),
) -> Struct:
    """Build a release's llama_context_params struct from the four groups of fields that vary."""
    fields = (
        *((name, C.c_uint32) for name in ("n_ctx", "n_batch", "n_ubatch", "n_seq_max", "n_rs_seq")),
        *outputs,
        *((name, C.c_int32) for name in ("n_threads", "n_threads_batch", "ctx_type", "rope_scaling_type")),
        *((name, C.c_int32) for name in ("pooling_type", "attention_type", "flash_attn_type")),
        *((name, C.c_float) for name in ("rope_freq_base", "rope_freq_scale", "yarn_ext_factor", "yarn_attn_factor")),
        *((name, C.c_float) for name in ("yarn_beta_fast", "yarn_beta_slow")),
        ("yarn_orig_ctx", C.c_uint32),
        *after_yarn,
        ("cb_eval", C.c_void_p),
        ("cb_eval_user_data", C.c_void_p),
        ("type_k", C.c_int32),
        ("type_v", C.c_int32),
        *after_types,
        ("abort_callback", C.c_void_p),
        ("abort_callback_data", C.c_void_p),
        *((name, C.c_bool) for name in ("embeddings", "offload_kqv", "no_perf", "op_offload", "swa_full", "kv_unified")),
        ("samplers", C.c_void_p),
        ("n_samplers", C.c_size_t),
        *last,
    )
    return type("ContextParams", (C.Structure,), {"_fields_": fields})


_DEFRAG: Field = ("defrag_thold", C.c_float)
_MOE_CACHE: Field = ("moe_cache_size", C.c_size_t)


_MODES = _model_params(
    before_gpu=(("load_mode", C.c_int32), ("lazy_mode", C.c_int32)), after_vocabulary=(), last=(("load_mtp", C.c_bool),)
)
_SWITCHES = _model_params(
    before_gpu=(), after_vocabulary=tuple((name, C.c_bool) for name in ("use_mmap", "use_direct_io", "use_mlock")), last=()
)


@dataclass(frozen=True, slots=True)
class Release:
    """A supported llama.cpp release, either tested or transcribed from its header."""

    llama: str
    """The llama.cpp version, or the short commit hash of a build that has none."""
    ggml: str
    context_params: Struct
    model_params: Struct = _MODES
    quirks: Quirks = NO_QUIRKS


_WITHOUT_MOE_CACHE = _context_params(after_yarn=(_DEFRAG,), after_types=())
RELEASES = (
    Release(
        "3c585b3",
        "0.12.0",
        _context_params(after_yarn=(_DEFRAG,), after_types=(), outputs=(), last=()),
        _SWITCHES,
        Quirks(ignores_patterns=True, is_early=True),
    ),
    Release("0.4.0-dev", "0.23.0", _WITHOUT_MOE_CACHE, quirks=Quirks(ignores_patterns=True)),
    Release("0.5.0-dev", "0.25.3", _WITHOUT_MOE_CACHE),
    Release("0.6.0-dev", "0.26.0", _context_params(after_yarn=(_DEFRAG,), after_types=(_MOE_CACHE,))),
    Release(
        "1.0.0-dev",
        "1.0.0",
        _context_params(after_yarn=(), after_types=(_MOE_CACHE, ("moe_cache_cpu_share", C.c_float))),
        quirks=Quirks(rolls_back_states=True),
    ),
)

CONTEXT_DEFAULTS = {
    "n_ctx": 512,
    "n_batch": 2048,
    "n_ubatch": 512,
    "n_seq_max": 1,
    "flash_attn_type": -1,
    "yarn_ext_factor": -1.0,
    "yarn_beta_slow": -1.0,
    "yarn_orig_ctx": 0,
    "cb_eval": None,
    "type_k": 1,
    "type_v": 1,
    "moe_cache_size": 0,
    "abort_callback": None,
    "embeddings": False,
    "offload_kqv": True,
    "no_perf": True,
    "op_offload": True,
    "swa_full": True,
    "kv_unified": False,
    "samplers": None,
    "n_samplers": 0,
    "ctx_other": None,
}
"""Expected defaults of llama_context_params, checked where a release has the field. A mismatch reveals a wrong layout."""

MODEL_DEFAULTS = {
    "devices": None,
    "n_gpu_layers": -1,
    "split_mode": 1,
    "load_mode": -1,
    "lazy_mode": 1,
    "main_gpu": 0,
    "progress_callback": None,
    "kv_overrides": None,
    "vocab_only": False,
    "use_mmap": True,
    "use_mlock": False,
    "check_tensors": False,
    "use_extra_bufts": True,
    "no_alloc": False,
}


ROPE_SCALING_YARN = 2


def set_yarn(params: Any, yarn: tuple[float, int] | None) -> None:
    """Set context parameters to a factor and an original length, as llama.cpp's --rope-scale and --yarn-orig-ctx do."""
    if yarn is not None:
        params.rope_scaling_type, params.rope_freq_scale, params.yarn_orig_ctx = ROPE_SCALING_YARN, 1 / yarn[0], yarn[1]
