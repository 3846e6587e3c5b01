"""Tiny random models with draft heads.

Their next token depends mostly on the current one, and their MTP layer passes that token's embedding on. So the head is often
right without any training, while its logits still depend on every hidden state that it has read.
"""

import re
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

from dsd_engine.llama_cpp.ipc.draft_head import HeadInput
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model.interface import Taps, TreeRows, compute_alone
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.draft_heads import FINAL_TAP_ARCHITECTURES, MASK_TOKEN, plan_head
from dsd_engine.weights.gguf.format import TensorShape, Value, decode, encode, lay_out, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from testbed.emulation.random_gguf import byte_tokenizer
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf import tiny_models

LAYERS, NEXTN = 6, "nextn_predict_layers"
TAPPED = (1, 3, 4)
"""With spans of two layers: a layer inside the first, one inside the second, and the input of the third."""
BLOCK, BLOCK_TAPS, MASK = 6, (1, 2, 3, 5, 4), 200
"""A block head's rows, its layers in an order of its own, and its mask token."""
EMBEDDING_GAIN, OUTPUT_GAIN = 32.0, 4.0
F32, I32, I64 = 0, 26, 27
DTYPES = {F32: "<f4", I32: "<i4", I64: "<i8"}
SPANS = (range(2), range(2, 4), range(4, LAYERS))
TEXT = np.random.default_rng(0).integers(32, 127, 1000).tolist()
ALTERNATING = np.array([*tiny_models.by_layer(0, 1, layers=LAYERS), 1], np.int32)
"""1 for the attention layers of a hybrid, the MTP layer among them."""
RESHAPED = {
    **{name: {"full_attention_interval": 2} for name in ("qwen35", "qwen35moe", "qwen3next")},
    **{name: {tiny_models.KV_HEADS: ALTERNATING} for name in ("glm5-next", "bailingmoe3")},
    **{name: {tiny_models.KV_HEADS: 2 * ALTERNATING, "feed_forward_length": 0} for name in ("nemotron_h", "nemotron_h_moe")},
    "qwen4exp": {"full_attention_interval": 2, tiny_models.RATIOS: 4 * ALTERNATING, "ple.layers": np.array([0], np.int32)},
    "deepseek4": {"hash_layer_count": 1, tiny_models.RATIOS: np.array([4, 128, 0, 4, 4, 128, 0], np.int32)},
    "deepseek41": {
        **dict.fromkeys(("attention.kv_source_layers", "attention.indexer.source_layers"), np.array([1, 2, 4], np.int32)),
        "attention.indexer.candidate_source_layer": None,
    },
    "glm-dsa": {tiny_models.INDEXERS: tiny_models.by_layer(1, 0, layers=LAYERS) > 0},
}
"""Settings with which every span of two layers can be served."""


@dataclass(frozen=True)
class Gguf:
    """The contents of a float32 GGUF file. Matrices are [outputs, inputs]."""

    metadata: Mapping[str, Value]
    tensors: Mapping[str, np.ndarray]

    @classmethod
    def read(cls, path: Path) -> "Gguf":
        header, content = read_header(LocalFile.open(path)), path.read_bytes()
        metadata = {key: decode(content[place.start : place.stop]) for key, place in header.places.items()}
        tensors = {
            name: np.frombuffer(content[each.start : each.start + each.nbytes], DTYPES[each.type]).reshape(each.shape[::-1])
            for name, each in header.tensors.items()
        }
        return cls(metadata, tensors)

    def write(self, path: Path) -> Path:
        types = {name: I64 if name == "d2t" else I32 if "tid2eid" in name else F32 for name in self.tensors}
        shapes = {name: TensorShape(types[name], array.shape[::-1]) for name, array in self.tensors.items()}
        layout = lay_out({key: encode(value) for key, value in self.metadata.items()}, shapes)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            file.write(layout.header)
            for name, tensor in layout.tensors.items():
                file.seek(tensor.start)
                file.write(self.tensors[name].astype(DTYPES[tensor.type]).tobytes())
            file.truncate(layout.nbytes)
        return path

    def setting(self, name: str) -> Value:
        return self.metadata[f"{self.metadata['general.architecture']}.{name}"]

    def changed(self, settings: Mapping[str, Value | None] = {}, tensors: Mapping[str, np.ndarray | None] = {}) -> "Gguf":
        """Replace or, with None, remove tensors and metadata. The architecture's keys are given without their prefix."""
        prefix = f"{self.metadata['general.architecture']}."
        keyed = {key if key.startswith(("general.", "tokenizer.")) else prefix + key: each for key, each in settings.items()}
        merged = {**self.metadata, **keyed}, {**self.tensors, **tensors}
        return Gguf(*({key: each for key, each in part.items() if each is not None} for part in merged))

    def without_mtp(self) -> "Gguf":
        """Return the model as it is published when its MTP layer has a file of its own."""
        stored = self.setting("block_count")
        arrays = {
            key.partition(".")[2]: value[:LAYERS]
            for key, value in self.metadata.items()
            if isinstance(value, np.ndarray) and len(value) == stored
        }
        return self.changed({**arrays, "block_count": LAYERS, NEXTN: None}, self._layers(range(LAYERS, stored)))

    def only_mtp(self) -> "Gguf":
        """Return that `mtp-` file: all metadata, the outer tensors and the MTP layers."""
        return self.changed(tensors=self._layers(range(LAYERS)))

    def _layers(self, layers: range) -> dict[str, None]:
        return dict.fromkeys(name for name in self.tensors if name.startswith(tuple(f"blk.{layer}." for layer in layers)))


def tiny_target(family: str, folder: Path, mtp_layers: int = 1) -> Gguf:
    """Build a chat model of LAYERS layers, and that many MTP layers."""
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    path = folder / "random.gguf"
    command = [sys.executable, "-m", "tests.engine.llama_cpp.heads.tiny_heads", family, str(mtp_layers), str(path)]
    subprocess.run(command, cwd=Path(__file__).resolve().parents[4], check=True)
    model = Gguf.read(path)
    path.unlink()
    tensors = dict(model.tensors)
    tensors["token_embd.weight"] = tensors["token_embd.weight"] * EMBEDDING_GAIN
    if "output.weight" in tensors:
        tensors["output.weight"] = tensors["output.weight"] * OUTPUT_GAIN
    for prefix in (f"blk.{LAYERS + layer}." for layer in range(mtp_layers)):
        width = model.setting("embedding_length")
        if family == "deepseek4":  # llama.cpp asks for these only in a file that has them
            tensors[prefix + "nextn.eh_proj.weight"] = np.random.default_rng(0).standard_normal((width, 2 * width)) / width**0.5
            tensors[prefix + "nextn.hnorm.weight"] = np.ones(width)
        of_token = np.eye(width, 2 * width) * (8 if family in tiny_models.SLOW else 24)  # the others' layers add more
        tensors[prefix + "nextn.eh_proj.weight"] = tensors[prefix + "nextn.eh_proj.weight"] + of_token
        tensors[prefix + "nextn.enorm.weight"] = np.ones(width)
        if prefix + "nextn.shared_head_norm.weight" in tensors:
            tensors[prefix + "nextn.shared_head_norm.weight"] = tensors["output_norm.weight"]
        if family == "qwen4exp":  # its gates damp the attention
            tensors[prefix + "attn_output.weight"] = tensors[prefix + "attn_output.weight"] * 4
        if family == "mimo2":  # llama.cpp aborts unless these three are fused
            tensors[prefix + "attn_qkv.weight"] = np.vstack([tensors.pop(f"{prefix}attn_{part}.weight") for part in "qkv"])
    # Without matrices of its own, an MTP layer uses the model's embedding and LM head.
    return Gguf(model.metadata, {name: each for name, each in tensors.items() if not re.search("embed_tokens|head_head", name)})


def header_only_target(architecture: str = "glm4moe") -> Gguf:
    """Build a model with an MTP layer that can be found and planned, but lacks most of its tensors."""
    settings = {**tiny_models.BASE, "vocab_size": 260, "block_count": LAYERS + 1, NEXTN: 1}
    shapes = {f"blk.{layer}.attn_q": (96, 96) for layer in range(LAYERS + 1)}
    shapes |= {"token_embd": (260, 96), "output": (260, 96), f"blk.{LAYERS}.nextn.eh_proj": (96, 192)}
    tensors = {f"{name}.weight": np.zeros(shape) for name, shape in shapes.items()}
    return Gguf({"general.architecture": architecture, **byte_tokenizer(260)}, tensors).changed(settings)


def eagle3_for(target: Gguf, layers: Sequence[int] = TAPPED) -> Gguf:
    """Build a random EAGLE-3 head that knows every second token, and borrows the embedding."""
    width, vocabulary = target.setting("embedding_length"), target.setting("vocab_size")
    settings = {
        **tiny_models.BASE, "vocab_size": vocabulary, "embedding_length": width, "block_count": 1,
        "target_layers": np.array(layers, np.int32), "target_hidden_size": width,
    }  # fmt: skip
    layer = {
        "attn_norm": (width,), "attn_norm_2": (width,), "attn_q": (96, 2 * width), "attn_k": (48, 2 * width),
        "attn_v": (48, 2 * width), "attn_output": (width, 96), "ffn_norm": (width,), "ffn_gate": (128, width),
        "ffn_up": (128, width), "ffn_down": (width, 128),
    }  # fmt: skip
    shapes = {"fc": (width, 3 * width), "output_norm": (width,), "output": (vocabulary // 2, width)}
    shapes |= {f"blk.0.{name}": shape for name, shape in layer.items()}
    random, tensors = np.random.default_rng(0), {"d2t": np.arange(1, vocabulary, 2)}
    for name, shape in shapes.items():
        gain = {"fc": 1 / EMBEDDING_GAIN, "output": OUTPUT_GAIN}.get(name, 1.5)
        tensors[f"{name}.weight"] = random.standard_normal(shape) * gain / shape[1] ** 0.5 if shape[1:] else np.ones(shape)
    tokenizer = {key: value for key, value in target.metadata.items() if key.startswith("tokenizer.")}
    return Gguf({"general.architecture": "eagle3", **tokenizer}, tensors).changed(settings)


def block_head_for(target: Gguf, kind: str) -> Gguf:
    """Build a random "dflash", "dflash2" or "dspark" head of one layer, which borrows the embedding and the LM head.

    For DeepSeek V4 that layer is the target's MTP layer, and the head also reads the last layer's output.
    """
    width, vocabulary = target.setting("embedding_length"), target.setting("vocab_size")
    settings, tensors, taps = {**tiny_models.BASE, "vocab_size": vocabulary, "embedding_length": width}, {}, BLOCK_TAPS
    layer = {
        "attn_norm": (width,), "attn_q": (96, width), "attn_k": (48, width), "attn_v": (48, width), "attn_output": (width, 96),
        "attn_q_norm": (24,), "attn_k_norm": (24,), "ffn_norm": (width,), "ffn_gate": (128, width), "ffn_up": (128, width),
        "ffn_down": (width, 128),
    }  # fmt: skip
    if target.metadata["general.architecture"] == "deepseek4":
        own = {key.partition(".")[2]: value for key, value in target.metadata.items() if key.startswith("deepseek4.")}
        settings, layer, taps = own | dict.fromkeys((NEXTN, tiny_models.RATIOS, "hash_layer_count")), {}, (2, 5, LAYERS)
        for name, array in target.tensors.items():
            if name.startswith((f"blk.{LAYERS}.", "output_hc")) and "nextn" not in name:
                tensors[name.replace(f"blk.{LAYERS}.", "blk.0.")] = array * (8 if "attn_output_b" in name else 1)
    settings |= {"block_count": 1, "block_size": BLOCK, "target_layers": np.array(taps, np.int32)}
    shapes = {"fc": (width, len(taps) * width), "enc.output_norm": (width,), "output_norm": (width,)}
    shapes |= {f"blk.0.{name}": shape for name, shape in layer.items()}
    if kind == "dspark":
        shapes |= {"markov_w1": (vocabulary, 8), "markov_w2": (vocabulary, 8)}
    if kind == "dflash2":
        settings |= {"selector_rank": 8, "selector_top_k": 4, "conv_kernel_size": 2, "conv_group_size": 16}
        shapes |= dict.fromkeys(("selector_predecessor", "selector_successor"), (vocabulary, 8))
        shapes["selector_hidden"] = 8, width
        shapes |= {f"blk.0.{part}_conv_proj": (width // 4, width) for part in ("attn", "ffn")}
        tensors |= {f"blk.0.{part}_conv_base": np.full((2, 2, width), 0.5) for part in ("attn", "ffn")}
    random = np.random.default_rng(0)
    for name, shape in shapes.items():
        gain = EMBEDDING_GAIN if name.endswith("attn_output") else 1.5
        tensors[f"{name}.weight"] = random.standard_normal(shape) * gain / shape[1] ** 0.5 if shape[1:] else np.ones(shape)
    tokenizer = {key: value for key, value in target.metadata.items() if key.startswith("tokenizer.")}
    return Gguf({"general.architecture": "dflash", **tokenizer, MASK_TOKEN: MASK}, tensors).changed(settings)


class HeadedModel:
    """A model file and the file with its head, usable wherever tests take a `TinyModel`."""

    def __init__(self, path: Path, head: Path, *, deterministic: bool = True) -> None:
        """A `deterministic` model is batch-invariant, so that outputs can be compared exactly."""
        self.source = source = find(str(path))
        self._deterministic = deterministic and source.cutter.family.can_be_deterministic
        self.path, self.head_path = path, head
        weights = source.weights if head == path else Weights.of([LocalFile.open(head)])
        self.head = plan_head(weights, source.weights, source.cutter)
        self.whole = self.runtime(head=True).load(range(source.shape.num_layers))

    def __str__(self) -> str:
        return self.source.name

    def runtime(self, *, head: bool = False) -> GgufRuntime:
        source = self.source
        runtime = GgufRuntime(PROCESSOR, source.shape, source.weights, source.cutter, is_deterministic=self._deterministic)
        return runtime.with_head(self.head) if head else runtime

    def head_logits(self, text: Sequence[int], drafts: Sequence[int] = (), *, skipped: int = 0) -> np.ndarray:
        """Return the head's logits [1 + drafts, vocabulary] after a text, from one prefill of the unsplit model."""
        head = self.whole.draft_head
        with closing(self.whole.reserve(len(text))) as memory:
            feed(head, memory, inputs_of(self.whole, memory, text)[skipped:])
            return np.array([all_logits(head, memory, draft) for draft in (None, *drafts)])

    def best_drafts(self, text: Sequence[int], count: int) -> list[int]:
        drafts = []
        for _ in range(count):
            drafts.append(int(self.head_logits(text, drafts)[-1].argmax()))
        return drafts


def feed(head, kv_cache, inputs):
    head.extend(head.id_of(kv_cache), inputs)


def next_logits(head, kv_cache, draft, mask):
    """Return a head's next finite logits with their ids, or None if it cannot draft."""
    if (logits := head.step([(head.id_of(kv_cache), draft)])[0]) is None:
        return None
    values, tokens = logits if mask is None else logits.within(mask)
    tokens = np.arange(len(values)) if tokens is None else tokens
    return logits._make((values[values > -np.inf], tokens[values > -np.inf]))


def all_logits(head, kv_cache, draft=None):
    """Return a head's next logits [vocabulary], with -inf for the tokens that it lacks, or None if it cannot draft."""
    if (best := next_logits(head, kv_cache, draft, None)) is None:
        return None
    logits = np.full(max(tiny_models.CHAT_VOCABULARY, best.tokens.max() + 1), -np.inf, np.float32)
    logits[best.tokens] = best.values
    return logits


def chain_rows(memory, tokens: Sequence[int], taps: Taps | None = None, hidden=None) -> TreeRows:
    places = np.arange(len(tokens))
    return TreeRows(memory, places + 1, places, places, (), np.array(tokens), hidden, [len(tokens) - 1], taps)


def inputs_of(whole: LlamaSpan, memory, text: Sequence[int]) -> list[HeadInput]:
    """Prefill all tokens but the last, and pair each one's taps with its successor."""
    taps = compute_alone(whole, chain_rows(memory, text[:-1], Taps(whole.draft_head.layers))).taps
    return [HeadInput(row, taps.only([row]).data, token) for row, token in enumerate(text[1:])]


@contextmanager
def headed_model(case: str, folder: Path, *, deterministic: bool = True) -> Iterator[HeadedModel]:
    """Build a case such as "mtp-qwen35", "beside-qwen35" (an `mtp-` file), "eagle3-llama" or "dspark-qwen3"."""
    kind, _, family = case.partition("-")
    has_mtp = kind in ("mtp", "beside") or family == "deepseek4"
    target = tiny_target(family, folder, 3 if family in ("mimo2", "step35") else int(has_mtp))
    path = head = (target if kind == "mtp" else target.without_mtp()).write(folder / "tiny-F32.gguf")
    if kind == "beside":
        head = target.only_mtp().write(folder / "mtp-tiny-F32.gguf")
    elif kind == "eagle3":
        layers = (*TAPPED[1:], LAYERS) if family in FINAL_TAP_ARCHITECTURES else TAPPED  # as gpt-oss-120B's head does
        head = eagle3_for(target, layers).write(folder / "eagle3-tiny-F32.gguf")
    elif kind != "mtp":
        head = block_head_for(target, kind).write(folder / f"{kind.rstrip('2')}-tiny-F32.gguf")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(span_files, "root", lambda: folder / "spans")
        model = HeadedModel(path, head, deterministic=deterministic)
        with closing(model.whole):
            yield model


def _write_random(family: str, mtp_layers: int, path: Path) -> None:
    tiny, stored = tiny_models.ALL[family], LAYERS + mtp_layers
    settings = {**tiny.settings, **RESHAPED.get(family, {}), NEXTN: mtp_layers or None, "context_length": 4096}
    for key in (tiny_models.KV_HEADS, tiny_models.RATIOS):
        if isinstance(settings.get(key), np.ndarray):
            settings[key] = settings[key][:stored]
    if tiny_models.PATTERN in settings or family == "cohere2moe":
        settings[tiny_models.PATTERN] = tiny_models.slides(stored, 2)
    tiny_models.ALL[family] = replace(tiny, settings=settings, layers=stored)
    quiet = library.OnLog(lambda level, text, _: sys.stderr.write(text.decode()) if level == 4 else None)
    tiny_models.make(library.open_library(library.find(), quiet), family, path, chat=True)


if __name__ == "__main__":
    _write_random(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
