"""The worker side of a projector: loads it with llama.cpp's mtmd library, splits an image into chunks, and encodes them."""

import ctypes as C
import os
import sys
from contextlib import nullcontext, suppress
from typing import Any

import numpy as np

from dsd_core.errors import DsdError, UnsoundLibrary, UnsupportedModel, UsageError
from dsd_engine.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_engine.llama_cpp.ipc.replies import ImageChunks, reply_with
from dsd_engine.llama_cpp.native.library import SUFFIX, Library, OnLog, setup_advice
from dsd_engine.llama_cpp.worker.error_log import collect_errors, load_failure, on_log, reason_of
from dsd_engine.llama_cpp.worker.host_weights import weights_on_host

P, I32, SIZE, BOOL = C.c_void_p, C.c_int32, C.c_size_t, C.c_bool
NO_MMAP = 0
"""The llama_load_mode that a model without weights needs."""


class Settings(C.Structure):
    """The mtmd_context_params struct of the pinned release. `spare` takes the fields that a later one may append."""

    _fields_ = (
        *(("use_gpu", BOOL), ("device", P), ("print_timings", BOOL), ("n_threads", I32), ("image_marker", P)),
        *(("media_marker", P), ("flash_attn_type", I32), ("warmup", BOOL), ("image_min_tokens", I32)),
        *(("image_max_tokens", I32), ("cb_eval", P), ("cb_eval_user_data", P), ("batch_max_tokens", I32)),
        *(("progress_callback", P), ("progress_callback_user_data", P), ("spare", P * 16)),
    )


DEFAULTS = {"n_threads": 4, "flash_attn_type": -1, "image_min_tokens": -1, "image_max_tokens": -1, "batch_max_tokens": 1024}
"""Expected defaults of mtmd_context_params. mtmd's API is unstable, and a mismatch reveals another layout."""


class InputText(C.Structure):
    _fields_ = (("text", C.c_char_p), ("text_len", SIZE), ("add_special", BOOL), ("parse_special", BOOL))


class DecoderPosition(C.Structure):
    _fields_ = tuple((name, C.c_uint32) for name in "txyz")


class GgufSettings(C.Structure):
    _fields_ = (("no_alloc", BOOL), ("ctx", P))


OnWeights = C.CFUNCTYPE(None, P, P)
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "mtmd_context_params_default": (Settings,),
    "mtmd_default_marker": (C.c_char_p,),
    "mtmd_log_set": (None, OnLog, P),
    "mtmd_init_from_file": (P, C.c_char_p, P, Settings),
    "mtmd_bitmap_init": (P, C.c_uint32, C.c_uint32, P),
    "mtmd_bitmap_free": (None, P),
    "mtmd_input_chunks_init": (P,),
    "mtmd_input_chunks_free": (None, P),
    "mtmd_input_chunks_size": (SIZE, P),
    "mtmd_input_chunks_get": (P, P, SIZE),
    "mtmd_tokenize": (I32, P, P, P, P, SIZE),
    "mtmd_input_chunk_get_n_tokens": (SIZE, P),
    "mtmd_input_chunk_get_tokens_text": (C.POINTER(I32), P, P),
    "mtmd_input_chunk_get_tokens_image": (P, P),
    "mtmd_image_tokens_get_decoder_pos": (DecoderPosition, P, I32, SIZE),
    "mtmd_decode_use_mrope": (BOOL, P),
    "mtmd_decode_use_non_causal": (BOOL, P, P),
    "mtmd_encode_chunk": (I32, P, P),
    "mtmd_get_output_embd": (C.POINTER(C.c_float), P),
}


def open_mtmd(library: Library) -> Any:
    """Return the mtmd library that belongs to `library`. Raises UnsoundLibrary if there is none, or of another release."""
    beside = library.path.with_name(f"{'' if sys.platform == 'win32' else 'lib'}mtmd{SUFFIX}")
    with suppress(OSError, AttributeError):
        mtmd = C.CDLL(str(beside if beside.is_file() else library.path))
        for name, (result, *arguments) in _SIGNATURES.items():
            function = getattr(mtmd, name)
            function.restype, function.argtypes = result, arguments
        settings = mtmd.mtmd_context_params_default()
        if all(getattr(settings, name) == value for name, value in DEFAULTS.items()):
            mtmd.mtmd_log_set(on_log, None)
            return mtmd
    raise UnsoundLibrary(f"{library.path} cannot encode images: its mtmd is missing or of another release", setup_advice())


class LoadedProjector:
    """The worker's projector handlers. `load` must be called once before the others."""

    def __init__(self, library: Library) -> None:
        self._library = library
        self._mtmd: Any = None
        self._context: int | None = None
        self._chunks: int | None = None
        """The chunks of the image that was split last."""
        self._width = 0

    def load(self, request: Message) -> Message:
        """Load the projector `path` for the model whose metadata is in `vocabulary`, for the device `gpu` if any.

        Unless that `holds_weights`, they stay in host memory.
        """
        fields = request.fields
        self._mtmd = open_mtmd(self._library)
        model = self._model_without_weights(fields["vocabulary"])
        self._width = self._library.calls.llama_model_n_embd_inp(model)
        settings = self._mtmd.mtmd_context_params_default()
        settings.use_gpu = settings.print_timings = settings.warmup = False
        settings.n_threads = fields["threads"]
        settings.image_min_tokens, settings.image_max_tokens = fields["min_tokens"], fields["max_tokens"]
        if fields["gpu"] is not None:
            settings.use_gpu, settings.device = True, self._library.calls.ggml_backend_dev_get(fields["gpu"])
        uploads = settings.use_gpu and not fields["holds_weights"]
        with collect_errors() as errors, weights_on_host(self._library.calls, settings.device) if uploads else nullcontext():
            self._context = self._mtmd.mtmd_init_from_file(os.fsencode(fields["path"]), model, settings)
        if not self._context:
            if any("mismatch between text model" in error for error in errors):
                raise UnsupportedModel(f"{fields['name']} is a projector for another model", "name this model's with --mmproj")
            raise load_failure(f"load the projector {fields['name']}", errors)
        return Message("done")

    def split(self, request: Message) -> Message:
        """Preprocess RGB pixels [height, width, 3]."""
        mtmd, pixels = self._mtmd, request.arrays[0]
        if self._chunks:
            mtmd.mtmd_input_chunks_free(self._chunks)
        self._chunks = mtmd.mtmd_input_chunks_init()
        marker = mtmd.mtmd_default_marker()
        text = InputText(marker, len(marker), False, True)
        bitmap = P(mtmd.mtmd_bitmap_init(pixels.shape[1], pixels.shape[0], pixels.ctypes.data))
        with collect_errors() as errors:
            failed = mtmd.mtmd_tokenize(self._context, self._chunks, C.byref(text), C.byref(bitmap), 1)
        mtmd.mtmd_bitmap_free(bitmap)
        if failed:
            raise UsageError(f"the model cannot take this image ({reason_of(errors)})", "crop it or scale it")
        count = mtmd.mtmd_input_chunks_size(self._chunks)
        return reply_with(ImageChunks([self._describe(index) for index in range(count)]))

    def encode(self, request: Message) -> Message:
        """Encode the tile at `index` of the latest image. The reply has its embeddings, float32 of shape [rows, width]."""
        chunk = self._mtmd.mtmd_input_chunks_get(self._chunks, request.fields["index"])
        with collect_errors() as errors:
            failed = self._mtmd.mtmd_encode_chunk(self._context, chunk)
        self._library.release_threads()
        if failed:
            raise DsdError(f"the image could not be encoded ({reason_of(errors)})", "free memory", "lower --image-max-tokens")
        shape = self._mtmd.mtmd_input_chunk_get_n_tokens(chunk), self._width
        return Message("embeddings", {}, [np.ctypeslib.as_array(self._mtmd.mtmd_get_output_embd(self._context), shape)])

    def _describe(self, index: int) -> list[int] | dict[str, Any]:
        mtmd = self._mtmd
        chunk = mtmd.mtmd_input_chunks_get(self._chunks, index)
        rows, tile = mtmd.mtmd_input_chunk_get_n_tokens(chunk), mtmd.mtmd_input_chunk_get_tokens_image(chunk)
        if not tile:
            return list(mtmd.mtmd_input_chunk_get_tokens_text(chunk, C.byref(SIZE()))[:rows])
        has_grid = mtmd.mtmd_decode_use_mrope(self._context)
        columns = mtmd.mtmd_image_tokens_get_decoder_pos(tile, 0, rows - 1).x + 1 if has_grid else 0
        return {"rows": rows, "columns": columns, "is_causal": not mtmd.mtmd_decode_use_non_causal(self._context, chunk)}

    def _model_without_weights(self, path: str) -> int:
        """Open the text model from its metadata. Unlike with `vocab_only`, mtmd can then check the width of a row."""
        calls = self._library.calls
        calls.declare(
            {
                "gguf_init_from_file": (P, C.c_char_p, GgufSettings),
                "llama_model_init_from_user": (P, P, OnWeights, P, self._library.release.model_params),
                "llama_model_n_embd_inp": (I32, P),
            }
        )
        params, no_devices, leave_blank = calls.llama_model_default_params(), (P * 1)(), OnWeights(lambda *_: None)
        params.no_alloc, params.load_mode, params.n_gpu_layers = True, NO_MMAP, 0
        params.devices, params.use_extra_bufts = C.addressof(no_devices), False
        params.load_mtp = True  # Without a file, llama.cpp aborts on a tensor that it is told to skip.
        with collect_errors() as errors:
            metadata = calls.gguf_init_from_file(os.fsencode(path), GgufSettings(True, None))
            model: int | None = metadata and calls.llama_model_init_from_user(metadata, leave_blank, None, params)
        if not model:
            raise load_failure("read the model's metadata for its projector", errors)
        return model


def answers(library: Library) -> dict[str, RequestHandler]:
    projector = LoadedProjector(library)
    return {"projector": projector.load, "split image": projector.split, "encode tile": projector.encode}
