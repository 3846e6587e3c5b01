"""Tiny random models that take images: a text model with a byte tokenizer, and its projector beside it."""

from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from dsd_engine.weights.gguf.format import TensorShape, decode, encode, lay_out, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from tests.engine.weights.gguf import tiny_models

HIDDEN, HYBRID_HIDDEN = 96, 64
"""The hidden sizes of the text models."""
WIDTH, FEED_FORWARD = 32, 64
MERGED = 4 * WIDTH
CONTEXT = 2048
TILE_TAGS = ("<fake_token_around_image>", "<global-img>", "\n\n", "<|img_thumbnail|>")
"""Tokens that mtmd looks up in the vocabulary. They take the place of the bytes from 1 on."""


def linear(name, inputs, outputs):
    return {f"{name}.weight": (inputs, outputs), f"{name}.bias": (outputs,)}


def norm(name, width=WIDTH):
    return {f"{name}.weight": (width,), f"{name}.bias": (width,)}


def merger(first, second, hidden=HIDDEN):
    return linear(first, MERGED, MERGED) | linear(second, MERGED, hidden)


SEPARATE_QKV = linear("attn_q", WIDTH, WIDTH) | linear("attn_k", WIDTH, WIDTH) | linear("attn_v", WIDTH, WIDTH)


@dataclass(frozen=True)
class Vision:
    projector_type: str
    settings: dict
    tensors: dict
    layers: int = 1
    layer_tensors: dict = field(default_factory=SEPARATE_QKV.copy)


def qwen3(deepstack, hidden):
    tensors = {"v.patch_embd.weight.1": (8, 8, 3, WIDTH), "v.position_embd.weight": (WIDTH, 64), "v.patch_embd.bias": (WIDTH,)}
    tensors |= merger("mm.0", "mm.2", hidden)
    for layer in range(deepstack):
        name = f"v.deepstack.{layer}"
        tensors |= norm(f"{name}.norm", MERGED) | merger(f"{name}.fc1", f"{name}.fc2")
    settings = {"spatial_merge_size": 2, "is_deepstack_layers": np.arange(3) < deepstack, "projection_dim": hidden}
    return Vision("qwen3vl_merger", settings, tensors, 3, linear("attn_qkv", WIDTH, 3 * WIDTH))


HALVED = {"projector.scale_factor": 2}
FAMILIES = {
    "llama": Vision(
        "idefics3",
        {**HALVED, "preproc_image_size": 128},
        {"v.position_embd.weight": (WIDTH, 64), "mm.model.fc.weight": (MERGED, HIDDEN)},
    ),
    "mistral3": Vision(
        "pixtral",
        {},
        linear("mm.1", WIDTH, HIDDEN) | linear("mm.2", HIDDEN, HIDDEN) | {"v.token_embd.img_break": (HIDDEN,)},
    ),
    "lfm2": Vision(
        "lfm2",
        {**HALVED, "patch_size": 16, "projection_dim": HYBRID_HIDDEN},
        merger("mm.1", "mm.2", HYBRID_HIDDEN) | norm("mm.input_norm", MERGED) | {"v.position_embd.weight": (WIDTH, 256)},
    ),
    "qwen2vl": Vision(
        "qwen2.5vl_merger",
        {"n_wa_pattern": 2, "patch_size": 14},
        merger("mm.0", "mm.2") | {"v.patch_embd.weight.1": (14, 14, 3, WIDTH)},
        layers=2,
    ),
    "qwen3vl": qwen3(deepstack=3, hidden=HIDDEN),
    "qwen35": qwen3(deepstack=0, hidden=HYBRID_HIDDEN),
    "gemma3": Vision(
        "gemma3",
        {**HALVED, "image_size": 256},
        {"v.position_embd.weight": (WIDTH, 1024), "mm.input_projection.weight": (HIDDEN, WIDTH)}
        | {"mm.soft_emb_norm.weight": (WIDTH,)},
    ),
    "gemma4": Vision(
        "gemma4v",
        {**HALVED, "patch_size": 4},
        {"v.position_embd.weight": (WIDTH, 2048, 2), "mm.input_projection.weight": (WIDTH, HIDDEN)},
    ),
}
"""The projector of each family in `tiny_models.py` that takes images. `llama` stands for SmolVLM."""


def write_pair(family: str, folder: Path) -> tuple[Path, Path]:
    """Write a family's text model and its projector into an empty folder, and return their paths."""
    model = tiny_models.write(family, folder / f"{family}-F32.gguf", chat=True)
    _add_tags_and_context(model, family)
    return model, write_projector(family, folder / "mmproj-F32.gguf")


def write_projector(family: str, path: Path, *, scale: float = 1.0, **changes) -> Path:
    """Write a family's projector. `changes` replace values under `clip.vision.`, and `scale` multiplies the weights."""
    vision = FAMILIES[family]
    settings = {
        "image_size": 64, "patch_size": 8, "embedding_length": WIDTH, "feed_forward_length": FEED_FORWARD,
        "block_count": vision.layers, "projection_dim": HIDDEN, "attention.head_count": 2,
        "attention.layer_norm_epsilon": 1e-6, "image_mean": np.full(3, 0.5, np.float32),
        "image_std": np.full(3, 0.5, np.float32), **vision.settings, **changes,
    }  # fmt: skip
    metadata = {"general.architecture": "clip", "general.type": "mmproj", "clip.projector_type": vision.projector_type}
    metadata |= {"clip.has_vision_encoder": True, "clip.use_gelu": True, **tiny_models.under("clip.vision", **settings)}
    layer = vision.layer_tensors | norm("ln1") | norm("ln2") | linear("attn_out", WIDTH, WIDTH)
    layer |= linear("ffn_up", WIDTH, FEED_FORWARD) | linear("ffn_down", FEED_FORWARD, WIDTH)
    shapes = {"v.patch_embd.weight": (settings["patch_size"], settings["patch_size"], 3, WIDTH), **norm("v.post_ln")}
    shapes |= {f"v.blk.{index}.{name}": shape for index in range(vision.layers) for name, shape in layer.items()}
    random, tensors = np.random.default_rng(1), {}
    for name, shape in (shapes | vision.tensors).items():
        values = random.standard_normal(shape[::-1], np.float32)
        is_gain = len(shape) == 1 and name.endswith("weight")
        fan_in = np.prod(shape[:-1]) if len(shape) > 1 else 100
        tensors[name] = (scale * (1 + 0.1 * values if is_gain else values / np.sqrt(fan_in))).astype(np.float32)
    _write(path, {key: encode(value) for key, value in metadata.items()}, tensors)
    return path


def _add_tags_and_context(path: Path, family: str) -> None:
    content, header = path.read_bytes(), read_header(LocalFile.open(path))
    metadata = {key: content[place.start : place.stop] for key, place in header.places.items()}
    tokens, kinds = decode(metadata["tokenizer.ggml.tokens"]), decode(metadata["tokenizer.ggml.token_type"]).copy()
    tokens[1 : 1 + len(TILE_TAGS)], kinds[1 : 1 + len(TILE_TAGS)] = TILE_TAGS, 3
    changes = {"tokenizer.ggml.tokens": tokens, "tokenizer.ggml.token_type": kinds, f"{family}.context_length": CONTEXT}
    tensors = {
        name: np.frombuffer(content, np.float32, tensor.nbytes // 4, tensor.start).reshape(tensor.shape[::-1])
        for name, tensor in header.tensors.items()
    }
    _write(path, metadata | {key: encode(value) for key, value in changes.items()}, tensors)


def _write(path, metadata, tensors):
    layout = lay_out(metadata, {name: TensorShape(tiny_models.F32, values.shape[::-1]) for name, values in tensors.items()})
    with path.open("wb") as file:
        file.write(layout.header)
        for name, values in tensors.items():
            file.seek(layout.tensors[name].start)
            file.write(values.tobytes())
        file.truncate(layout.nbytes)
