"""The GGUF architectures that can be split into spans, and the rules for splitting each.

llama.cpp sees a span as a model with fewer layers. Some architectures derive sliding windows, RoPE use or scaling from the
layer index or count, and would silently compute wrong results. Unlisted architectures are therefore rejected, and every entry
is tested with a tiny model.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from dsd_core.errors import UnsupportedModel
from dsd_core.gguf.hyperparameters import Hyperparameters


@dataclass(frozen=True, slots=True)
class Family:
    """Architecture-specific rules for splitting a model, in addition to the general ones in `cuts.py`."""

    step: int = 1
    """Split points must be multiples of this: the period of a layer pattern that llama.cpp hard-codes."""
    least: int = 1
    """Minimum number of layers in a span."""
    entry: str = ""
    """Name of the graph tensor that incoming hidden states overwrite; "" if they are passed as input embeddings."""
    exit: str = "l_out-{last}"
    """Name of the graph tensor that holds the outgoing hidden states. `{last}` is the index of the span's last layer."""
    period: int = 0
    """One layer in `period` has global attention, unless the file specifies a pattern. 0 means that there is no default."""
    is_first_global: bool = False
    """Whether the global-attention layer is the first of each period instead of the last."""
    can_be_global: str = ""
    """How to configure a span without sliding-window layers, on which llama.cpp would otherwise abort: "no window", or "long
    window" for one as long as the context. With "", such a span is rejected.
    """
    scales_embeddings: bool = False
    """Whether llama.cpp multiplies input embeddings by `embedding_scale`, which would also scale incoming hidden states."""
    never: Callable[[Hyperparameters], bool] = lambda _: False
    """Predicate for models of this architecture that can be served whole but never split."""
    is_recurrent: bool = False
    """Whether layers keep a state from which llama.cpp cannot remove the latest tokens."""
    can_restore: bool = True
    """Whether the logits stay correct after llama.cpp has saved and restored the KV cache."""
    shares_cells: bool = True
    """Whether sequences share one pool of KV cells. Otherwise llama.cpp gives each a full-size cache of its own."""
    is_listed: bool = True
    """Whether the architecture has been tested. Any other is served unchanged and unsplit, after a self-test."""


PLAIN = Family()
OVER_TOKENS = Family(entry="embd")
GRANITE = Family(scales_embeddings=True)

FAMILIES: Mapping[str, Family] = {
    **dict.fromkeys(
        (
            "llama", "mistral3", "mistral4", "deepseek2", "qwen2", "qwen2moe", "qwen3", "qwen3moe", "phi2", "phi3",
            "starcoder2", "stablelm", "ernie4_5", "ernie4_5-moe", "command-r", "seed_oss", "internlm2", "nemotron", "arcee",
            "olmoe", "hunyuan-dense", "hunyuan-moe", "minimax-m2", "minimax-m3", "dots1",
            "bailingmoe", "bailingmoe2", "apertus",
        ),
        PLAIN,
    ),
    **dict.fromkeys(("qwen2vl", "qwen3vl", "qwen3vlmoe", "glm4", "glm4moe"), OVER_TOKENS),
    **dict.fromkeys(("granite", "granitemoe", "minicpm", "grok"), GRANITE),
    "gemma": Family(entry="inp_scaled"),
    "gemma2": Family(entry="inp_scaled", period=2, can_be_global="long window"),
    "gemma3": Family(entry="inp_scaled", period=6, can_be_global="no window"),
    "gemma4": Family(entry="inp_scaled", least=2),
    "gpt-oss": Family(period=2, can_be_global="long window"),
    "olmo2": Family(period=4, can_be_global="no window"),
    "cohere2": Family(period=4),
    "cohere2moe": Family(period=4, is_first_global=True),
    "exaone4": Family(never=lambda model: model.num_layers == 64),
    "exaone-moe": Family(period=4),
    "mellum": Family(period=4),
    "granite_swa": Family(period=4, scales_embeddings=True),
    "mimo2": Family(exit="h_nextn"),
    "step35": Family(exit="h_nextn"),
    "smollm3": Family(step=4),
    "llama4": Family(step=4),
    "afmoe": Family(step=4, entry="inp_embd_scaled"),
}  # fmt: skip

RECURRENT = ("ssm.", "shortconv.", "wkv.")
"""Metadata key prefixes of recurrent architectures, whose state cannot be rolled back when a draft is rejected."""


def family_of(model: Hyperparameters) -> Family:
    """Return the splitting rules for a model. Raises UnsupportedModel unless its spans are known to reproduce its logits."""
    if any(key.startswith(RECURRENT) for key in model.values):
        raise UnsupportedModel(
            f"{model.architecture} keeps a recurrent state, which cannot be rolled back after a rejected draft; "
            "choose an attention-only model"
        )
    if model.number("embedding_length_per_layer_input", 0):
        raise UnsupportedModel(
            f"each layer of this {model.architecture} model needs the token ids; choose a larger model of the family"
        )
    if model.architecture not in FAMILIES:
        raise UnsupportedModel(
            f"{model.architecture} is not served from GGUF files; choose a model of another architecture, such as "
            "llama, qwen3, gemma3 or gpt-oss"
        )
    return FAMILIES[model.architecture]
