"""The position scaling that a GGUF file states or that its owner adds, and the context length that follows from it."""

from collections.abc import Container

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.gguf.hyperparameters import MAX_NUMBER, Hyperparameters

TYPE, FACTOR, ORIGINAL_LENGTH = "rope.scaling.type", "rope.scaling.factor", "rope.scaling.original_context_length"
TYPES = ("none", "linear", "yarn", "longrope")
"""The types that llama.cpp knows. It aborts on any other."""
YARN_ARCHITECTURES = (
    "llama", "qwen2", "qwen2moe", "qwen3", "qwen3moe", "qwen3next", "qwen35", "qwen35moe", "smollm3", "glm4", "glm4moe",
    "granite", "granitemoe", "bailingmoe2", "seed_oss",
)  # fmt: skip
"""The architectures to which YaRN may be added. Others have no RoPE, sliding windows or a scaling of their own, or no test."""


def max_positions(model: Hyperparameters) -> int:
    """Return the context length in tokens. Some files state it before scaling, and others after. Raises UnsupportedModel."""
    stated, kind = model.number("context_length"), model.values.get(TYPE, "linear")
    if not isinstance(kind, str) or kind not in TYPES:
        raise UnsupportedModel(f"{model.file} has the RoPE scaling {kind!r:.40}, which llama.cpp lacks", "choose another file")
    if kind not in ("linear", "yarn"):
        return stated
    # Without an original length, llama.cpp's YaRN starts from the stated one. Gemma 3's includes its linear factor.
    scaled = model.number(ORIGINAL_LENGTH, stated if kind == "yarn" else 0) * model.fraction(FACTOR, 1.0)
    return round(scaled) if stated < scaled <= MAX_NUMBER else stated


def require_yarn(model: Hyperparameters, tensors: Container[str]) -> None:
    """Raise UnsupportedModel unless YaRN can be added to a model."""
    if model.architecture not in YARN_ARCHITECTURES:
        cause = f"--yarn does not apply to the architecture {model.architecture[:100]!r}"
        raise UnsupportedModel(cause, "choose a model with a longer context, with `--yarn off`")
    has_factor = model.values.get(TYPE) != "none" and model.fraction(FACTOR, model.fraction("rope.scale_linear", 1.0)) > 1
    if has_factor or "rope_freqs.weight" in tensors or "rope_factors_long.weight" in tensors:
        cause = f"{model.file} already scales its positions, to {max_positions(model):,} tokens"
        raise UnsupportedModel(cause, "pass `--yarn off`")
