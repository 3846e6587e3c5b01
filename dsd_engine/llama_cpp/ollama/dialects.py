"""Recognises the GGUF files that only Ollama can load, because it patches them while loading.

The marks are those of `llama/compat/` in Ollama's source.
"""

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.catalogue import CATALOGUE

OWN_ARCHITECTURES = frozenset(
    {"deepseekocr", "glm4moelite", "glmocr", "gptoss", "mllama", "nemotron_h_omni", "olmo3", "qwen25vl"}
)
"""The names that llama.cpp does not know, or spells otherwise."""
EXTRA_TENSORS = {
    ("v.", "mm.", "s.", "model.vision_tower."): "vision",
    ("a.",): "audio",
    ("mtp.",): "multi-token prediction",
    ("dense.",): "embedding",
}
"""The prefixes of tensors that llama.cpp's text models do not claim, and what they are for."""
RENAMED_TENSORS = (".ssm_dt", ".attn_g.weight", ".ffn_latent_in.weight")
OWN_KEYS = ("gemma3.rope.global.freq_base", "gemma3.rope.local.freq_base", "laguna.rope.swa.freq_base")

FAMILIES = {
    **dict.fromkeys(("gemma3", "gemma3n", "gemma4"), ("gemma4",)),
    "gptoss": ("gpt-oss",),
    "nemotron_h_moe": ("nemotron3",),
    **dict.fromkeys(("qwen35", "qwen35moe"), ("qwen3.5", "qwen3.6", "qwen3.8")),
}
"""How the catalogue's names for an architecture begin."""
GEMMA3 = {26: "1b", 34: "4b", 48: "12b", 62: "27b"}
"""The sizes of Gemma 3, which is not in the catalogue, by their number of layers."""


def refuse_dialect(name: str, weights: Weights) -> None:
    """Raise UnsupportedModel, with a name that works, if llama.cpp cannot load the file as it is."""
    architecture = str(weights.header.value("general.architecture"))
    if architecture != "clip" and (mark := _mark(architecture, weights)):
        raise UnsupportedModel(
            f"{name} is in a dialect of GGUF that only Ollama loads ({mark})", _alternative(architecture, weights)
        )


def refuse_projector_dialect(projector: Weights) -> None:
    """Raise UnsupportedModel for a projector that does not name its type, like those of Ollama's LLaVA models."""
    if projector.header.places.keys().isdisjoint(("clip.projector_type", "clip.vision.projector_type")):
        raise UnsupportedModel(
            f"{projector.file} does not name its type, so only Ollama loads it", "name another with --mmproj"
        )


def _mark(architecture: str, weights: Weights) -> str:
    """Return what sets the file apart from llama.cpp's format, or ""."""
    header, tensors = weights.header, weights.places
    if architecture in OWN_ARCHITECTURES:
        return f"its architecture is called {architecture}"
    for prefixes, purpose in EXTRA_TENSORS.items():
        if any(name.startswith(prefixes) for name in tensors):
            return f"it includes {purpose} tensors"
    has_old_norm = architecture == "lfm2" and "output_norm.weight" in tensors and "token_embd_norm.weight" not in tensors
    if has_old_norm or any(name.endswith(RENAMED_TENSORS) for name in tensors):
        return "its tensors have other names"
    sections = header.value(f"{architecture}.rope.dimension_sections")
    if architecture.startswith("qwen3") and getattr(sections, "size", 0) == 3:
        return "it has three RoPE sections"
    lacks_epsilon = architecture == "gemma3" and "gemma3.attention.layer_norm_rms_epsilon" not in header.places
    if lacks_epsilon or not header.places.keys().isdisjoint(OWN_KEYS):
        return "its metadata has other keys"
    embeddings = (tensors.get(f"{prefix}token_embd.weight") for prefix in ("", "per_layer_"))
    has_two_sizes = architecture == "gemma3n" and len({place.tensor.shape[-1] for place in embeddings if place}) > 1
    if has_two_sizes or (header.value("tokenizer.ggml.pre"), header.value("tokenizer.ggml.model")) == ("gemma4", "llama"):
        return "its vocabulary is stored otherwise"
    return ""


def _alternative(architecture: str, weights: Weights) -> str:
    """Name the catalogue's model that is nearest in size, of the same family if there is one."""
    layers = weights.header.value("gemma3.block_count")
    if isinstance(layers, int) and layers in GEMMA3:
        return f"use ggml-org/gemma-3-{GEMMA3[layers]}-it-GGUF instead"
    gigabytes = sum(file.size for file in weights.files) / 1e9
    family = [name for name in CATALOGUE if name.startswith(FAMILIES.get(architecture, ()))]
    nearest = min(family or CATALOGUE, key=lambda name: abs(CATALOGUE[name].file_gigabytes - gigabytes))
    return f"use {nearest} instead" if family else f"name its GGUF on the hub as OWNER/NAME, or use {nearest} instead"
