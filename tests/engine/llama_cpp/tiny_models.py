"""Tiny random GGUF models, and a chain of their spans as nodes would form it."""

import ctypes as C
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle, pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from dsd_core.errors import DsdError
from dsd_core.wire.hidden import HiddenStates
from dsd_engine.llama_cpp import source
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.native.library import find
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model.interface import Output, SessionKvCache, TreeRows
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out

VOCABULARY, WIDTH, INNER, HEADS, KEY_HEADS, HEAD_DIM = 96, 64, 96, 4, 2, 16
LAYERS = 4
WINDOW = 8
"""The window of any sliding layers, which is shorter than the contexts of the tests."""
PROCESSOR = Device("cpu", "", CPU, 0, 0, 0)
METADATA: Mapping[str, Value] = {
    "block_count": LAYERS,
    "vocab_size": VOCABULARY,
    "context_length": 512,
    "embedding_length": WIDTH,
    "feed_forward_length": INNER,
    "attention.head_count": HEADS,
    "attention.head_count_kv": KEY_HEADS,
    "attention.key_length": HEAD_DIM,
    "attention.value_length": HEAD_DIM,
    "attention.layer_norm_rms_epsilon": 1e-5,
    "rope.dimension_count": HEAD_DIM,
    "rope.freq_base": 10000.0,
}
OUTER = {"token_embd": (WIDTH, VOCABULARY), "output": (WIDTH, VOCABULARY), "output_norm": (WIDTH,)}
LAYER: Mapping[str, tuple[int, ...]] = {
    "attn_norm": (WIDTH,),
    "attn_q": (WIDTH, HEADS * HEAD_DIM),
    "attn_k": (WIDTH, KEY_HEADS * HEAD_DIM),
    "attn_v": (WIDTH, KEY_HEADS * HEAD_DIM),
    "attn_output": (HEADS * HEAD_DIM, WIDTH),
    "ffn_norm": (WIDTH,),
    "ffn_gate": (WIDTH, INNER),
    "ffn_up": (WIDTH, INNER),
    "ffn_down": (INNER, WIDTH),
}
GEMMA = {"attn_q_norm": (HEAD_DIM,), "attn_k_norm": (HEAD_DIM,), "post_attention_norm": (WIDTH,), "post_ffw_norm": (WIDTH,)}


def write_model(
    path: Path, family: str, slides: Sequence[bool] = (), *, types: Sequence[int] = (), window: int = WINDOW
) -> Path:
    """`family` is "llama", or "gemma3", whose layers slide where they are said to.

    With `types`, the matrices take these ggml types in turn, and are wide enough for K-quants.
    """
    width = 256 if types else WIDTH
    settings = dict(METADATA)
    layer = dict(LAYER)
    outer = {name: (width, *shape[1:]) for name, shape in OUTER.items()}
    if slides:
        settings |= {"attention.sliding_window": window, "attention.sliding_window_pattern": np.array(slides)}
        layer |= GEMMA
    if types:
        settings |= {"embedding_length": width, "feed_forward_length": width, "attention.head_count": width // HEAD_DIM}
        layer = {name: tuple(width if size in (WIDTH, INNER) else size for size in shape) for name, shape in layer.items()}
    metadata = {f"{family}.{key}": value for key, value in settings.items()}
    metadata |= {"general.architecture": family, "tokenizer.ggml.model": "none"}
    shapes = outer | {f"blk.{number}.{name}": shape for number in range(LAYERS) for name, shape in layer.items()}
    following = cycle(types or [0])
    tensors = {f"{name}.weight": TensorShape(next(following) if shape[1:] else 0, shape) for name, shape in shapes.items()}
    layout = lay_out({key: encode(value) for key, value in metadata.items()}, tensors)
    random = np.random.default_rng(0)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, tensor in layout.tensors.items():
            file.seek(tensor.start)
            values = _weights(name, tensor.shape, random)
            file.write(_quantised(values, tensor.type) if tensor.type else values.tobytes())
        file.truncate(layout.nbytes)
    return path


def _weights(name: str, shape: tuple[int, ...], random: np.random.Generator) -> NDArray[np.float32]:
    values = random.standard_normal(shape[::-1], np.float32)
    if len(shape) == 1:
        return 1 + np.float32(0.2) * abs(values)
    return values if name == "token_embd.weight" else values * np.float32(1.5 / shape[0] ** 0.5)


def _quantised(matrix: NDArray[np.float32], ggml_type: int) -> bytes:
    quantize, blocks = C.CDLL(str(find())).ggml_quantize_chunk, C.create_string_buffer(matrix.nbytes)
    quantize.argtypes = C.c_int, C.c_void_p, C.c_void_p, C.c_int64, C.c_int64, C.c_int64, C.c_void_p
    nbytes = quantize(ggml_type, matrix.ctypes.data, blocks, 0, *matrix.shape, None)
    return blocks.raw[:nbytes]


def load(model: Path, *borders: int, deterministic: bool = False, **options: Any) -> list[LlamaSpan]:
    """The model's spans between the borders. Their files are kept beside it."""
    found = source.find(str(model))
    assert found is not None
    runtime = GgufRuntime(PROCESSOR, found.shape, found.weights, found.cutter, is_deterministic=deterministic, **options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(span_files, "root", lambda: model.parent)
        return [runtime.load(range(*ends)) for ends in pairwise([0, *borders, found.shape.num_layers])]


@dataclass(frozen=True)
class Frame:
    """New nodes of one session, as its client sends them."""

    memories: Sequence[SessionKvCache]
    """On each span."""
    nodes: Sequence[int]
    parents: Sequence[int]
    tokens: Sequence[int]
    freed: Sequence[int] = ()
    asked: Sequence[int] | None = None
    """All if None."""


class Chain:
    """Spans one after the other."""

    def __init__(self, model: Path, *borders: int, **options: Any) -> None:
        self.spans = load(model, *borders, **options)

    def open(self, nodes: int = 200) -> list[SessionKvCache]:
        return [span.reserve(nodes) for span in self.spans]

    def compute(self, *frames: Frame) -> list[NDArray[np.float32]]:
        """The scores of each session's rows. Raises what is wrong with any."""
        hidden: list[HiddenStates | None] = [None] * len(frames)
        for place, span in enumerate(self.spans):
            batch = [rows_of(frame, place, states) for frame, states in zip(frames, hidden, strict=True)]
            outputs = [sound(result) for results in span.compute(batch) for result in results]
            hidden = [output.hidden for output in outputs]
        return [output.scores for output in outputs if output.scores is not None]

    def close(self) -> None:
        for span in self.spans:
            span.close()


def rows_of(frame: Frame, place: int, hidden: HiddenStates | None) -> TreeRows:
    return TreeRows(
        kv_cache=frame.memories[place],
        ids=np.array(frame.nodes),
        parents=np.array(frame.parents),
        positions=np.zeros(len(frame.nodes), np.int64),
        freed=frame.freed,
        tokens=np.array(frame.tokens),
        hidden=hidden,
        asked=range(len(frame.nodes)) if frame.asked is None else frame.asked,
    )


def swap_out_prefixes(*spans: LlamaSpan) -> None:
    for span in spans:
        for prefix in span.pool.prefixes:
            span.pool.evict(prefix)


def sound(result: Output | DsdError) -> Output:
    if isinstance(result, DsdError):
        raise result
    return result
