"""The architectures that can be served in spans, and how each of them takes being cut.

llama.cpp knows a span as a model with fewer layers. Some architectures take that as it comes; others derive from a layer's
number, or from how many there are, which layers slide, have no rope, or are scaled how, and would compute something else
without a word. So what is not listed here is refused, and each entry is held by a test with a tiny model of its kind.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from dsd_core.errors import UnsupportedModel
from dsd_core.gguf.hyperparameters import Hyperparameters


@dataclass(frozen=True, slots=True)
class Family:
    """What a cut has to heed, besides what `cuts.py` does for every architecture."""

    step: int = 1
    """Layers may be cut at multiples of it: the library has a pattern of so many, which no metadata changes."""
    least: int = 1
    """Layers that a span must have."""
    entry: str = ""
    """Where hidden states go in: the tensor they are written over, or "" where they go in as embeddings."""
    exit: str = "l_out-{last}"
    """Where they come out: the last layer's output, whose name may have the layer's number in it."""
    period: int = 0
    """One layer in so many sees all positions, where a file does not say which ones do. 0: a file says it, or none slides."""
    is_first_global: bool = False
    """Whether that layer is the first of each period, and not the last."""
    can_be_global: str = ""
    """How the library is told of a span without sliding layers, which otherwise ends its process: "no window", or "long
    window" for one as long as the context. "": such a span is refused."""
    scales_embeddings: bool = False
    """Whether what comes in as embeddings is multiplied by `embedding_scale`, hidden states too."""
    never: Callable[[Hyperparameters], bool] = lambda _: False
    """Whether a model of this architecture can be served whole, but not be cut."""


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
"""Keys of architectures whose state cannot be taken back when a draft is rejected."""


def family_of(model: Hyperparameters) -> Family:
    """Raises UnsupportedModel for an architecture that is not known to give the whole model's scores in spans."""
    if any(key.startswith(RECURRENT) for key in model.values):
        raise UnsupportedModel(
            f"{model.architecture} keeps a recurrent state, from which rejected drafts cannot be taken back; "
            "choose a model with attention alone"
        )
    if model.number("embedding_length_per_layer_input", 0):
        raise UnsupportedModel(
            f"each layer of this {model.architecture} model needs the tokens too; choose one of its larger kin"
        )
    if model.architecture not in FAMILIES:
        raise UnsupportedModel(
            f"{model.architecture} is not served from GGUF files; choose a model of another architecture, such as "
            "llama, qwen3, gemma3 or gpt-oss"
        )
    return FAMILIES[model.architecture]
