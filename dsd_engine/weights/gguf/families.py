"""The GGUF architectures that can be split into spans, and the rules for splitting each.

llama.cpp sees a span as a model with fewer layers. Some architectures derive sliding windows, RoPE use or scaling from the
layer index or count, and would silently compute wrong results. Unlisted architectures are therefore never split, and every
entry is tested with a tiny model.

To add an architecture:

1. Run `python -m tests.engine.weights.gguf.try_cuts ARCHITECTURE`. It writes a tiny random model, cuts it at every layer, and
   prints which cuts give the whole model's logits. `--like FAMILY` chooses the supported family that this model imitates. You
   can also pass a small GGUF file.
2. Give the model its settings in `tests/engine/weights/gguf/tiny_models.py`. Include every optional feature of the real one,
   such as shared KV caches, or a cut may pass there and fail on the real model.
3. Add its rules here until the command's `matching` and `allowed by DSD` agree. Set `min_version` if the bundled build lacks
   it, and add it to docs/MODELS.md.

Some families cost more than their size suggests. Inkling 2 Mini runs some layers several times for each token, with a KV cache
for each run. The layers from the start of that loop on must share one GPU, though their experts may spill, and spilled weights
are computed on the CPU even in a prefill. For Llama 4, Mistral Large 4 and other models that scale attention by the position,
llama.cpp builds a new graph for every token. `qwen4exp` replays whenever its KV cache grows or is swapped out.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.llama_version import ANY_VERSION, V1_0, LlamaVersion


@dataclass(frozen=True, slots=True)
class Vision:
    """An architecture's requirements for image rows, besides their embeddings as the first layer's input."""

    has_grid: bool = False
    """Whether it uses M-RoPE."""
    is_non_causal: bool = False
    """Whether an image's rows may attend to each other in both directions."""
    deepstack_layers: int = 0
    """The number of leading layers to whose output a further part of each embedding is added."""

    def allows(self, span: range, num_layers: int) -> bool:
        """Return whether a span computes image rows correctly. Only the first span has the embeddings for deepstack."""
        return self.deepstack_layers < num_layers and (span.start or span.stop) >= self.deepstack_layers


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
    layer_output: str = "l_out-{last}"
    """Name of the output of the layer `{last}` inside a span, where `exit` has no such index."""
    merged_streams: tuple[str, str] | None = None
    """Set if each layer decides how the next one merges the residual streams. Hidden states then end with the merged stream,
    and these are the names of its graph tensors at the entry and at the exit.
    """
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
    has_snapshots: bool = False
    """Whether llama.cpp 1.0 can keep that state after each row of a pass, and go back to one of them."""
    can_restore: bool = True
    """Whether the logits stay correct after llama.cpp has saved and restored the KV cache."""
    can_be_deterministic: bool = True
    """Whether the KV cache can be kept in append-only order, and batches of every size attend in that order."""
    tolerates_quantised_kv: bool = True
    """Whether a q8_0 KV cache errs far less than 4-bit weights. gpt-oss is trained for those, and is reported to be fragile."""
    shares_cells: bool = True
    """Whether sequences share one pool of KV cells. Otherwise llama.cpp gives each a full-size cache of its own."""
    min_version: LlamaVersion = ANY_VERSION
    """The first version of llama.cpp that has the architecture."""
    is_listed: bool = True
    """Whether the architecture has been tested. Any other is served unchanged and unsplit, after a self-test."""
    vision: Vision | None = None
    """The handling of images, which `family_of` sets for the architectures in VISION."""


def _has_linked_layers(model: Hyperparameters) -> bool:
    """Return whether layers read the token ids or an earlier layer's KV cache, as in Gemma 4 E2B and E4B."""
    return bool(model.number("embedding_length_per_layer_input", 0) or model.number("attention.shared_kv_layers", 0))


PLAIN = Family()
OVER_TOKENS = Family(entry="embd")
GRANITE = Family(scales_embeddings=True)
ROLLS_BACK = Family(is_recurrent=True, has_snapshots=True)
UNLISTED = Family(never=lambda _: True, is_listed=False)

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
    **dict.fromkeys(("qwen2vl", "qwen3vl", "qwen3vlmoe", "glm4", "glm4moe", "glm-dsa", "deepseek32", "hy_v3"), OVER_TOKENS),
    **dict.fromkeys(("granite", "granitemoe", "minicpm", "grok"), GRANITE),
    "gemma": Family(entry="inp_scaled"),
    "gemma2": Family(entry="inp_scaled", period=2, can_be_global="long window"),
    "gemma3": Family(entry="inp_scaled", period=6, can_be_global="no window"),
    "gemma4": Family(entry="inp_scaled", least=2, never=_has_linked_layers),
    "gpt-oss": Family(period=2, can_be_global="long window", tolerates_quantised_kv=False),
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
    "muse-glimmer": Family(entry="embd_norm", period=4),
    "laguna": Family(entry="embd", period=4, is_first_global=True),
    "hy_v4": Family(entry="hc_init"),
    **dict.fromkeys(("qwen35", "qwen35moe", "bailingmoe3"), replace(ROLLS_BACK, entry="model.input_embed")),
    **dict.fromkeys(("lfm2", "lfm2moe"), replace(ROLLS_BACK, entry="model.embed_tokens")),
    **dict.fromkeys(("qwen3next", "kimi-linear"), Family(entry="model.embed_tokens", is_recurrent=True)),
    **dict.fromkeys(("granitehybrid", "jamba", "falcon-h1", "mamba", "mamba2"), Family(entry="embd", is_recurrent=True)),
    **dict.fromkeys(("nemotron_h", "nemotron_h_moe"), replace(ROLLS_BACK, entry="embd", exit="nemotron_h_block_out-{last}")),
    "qwen4exp": replace(ROLLS_BACK, entry="hc_init", exit="l_last-{last}", can_restore=False, can_be_deterministic=False),
    "glm5-next": replace(ROLLS_BACK, entry="hc_init", can_be_deterministic=False),
    "deepseek4": replace(ROLLS_BACK, entry="hc_init", exit="h_nextn", layer_output="l_last-{last}", shares_cells=False),
    "deepseek41": replace(
        ROLLS_BACK, entry="hc_init", merged_streams=("hc_attn_pre-0", "hc_out"), shares_cells=False,
        can_be_deterministic=False, min_version=V1_0,
    ),
    # Each layer attends to the outputs of all earlier blocks of layers, for which a span's graph has no inputs.
    **dict.fromkeys(("inkling2", "inkling2_loop"), Family(never=lambda _: True, is_recurrent=True, min_version=V1_0)),
    "lfm3": Family(entry="model.embed_tokens", is_recurrent=True, min_version=V1_0),
    "mistral-large4": Family(entry="embd", min_version=V1_0),
    "flint": Family(can_be_global="long window", min_version=V1_0),
    "kolibri1": Family(min_version=V1_0),
}  # fmt: skip

VISION: Mapping[str, Vision] = {
    **dict.fromkeys(("llama", "mistral3", "mistral4", "qwen2", "qwen3", "qwen3moe", "lfm2", "lfm2moe"), Vision()),
    **dict.fromkeys(("qwen2vl", "qwen3vl", "qwen3vlmoe", "qwen35", "qwen35moe"), Vision(has_grid=True)),
    **dict.fromkeys(("gemma3", "gemma4"), Vision(is_non_causal=True)),
}
"""The architectures whose stages take images, each tested with a tiny model."""

WITHOUT_KV_ROWS = frozenset((
    "deepseek2", "deepseek32", "deepseek4", "deepseek41", "glm-dsa", "glm5-next", "minimax-m3", "mistral4", "mistral-large4",
    "hy_v4", "kimi-linear", "bailingmoe3", "qwen4exp", "inkling2", "inkling2_loop", "mamba", "mamba2",
))  # fmt: skip
"""The architectures whose graphs cannot limit attention to the KV cells of a pass's own sequences."""

RECURRENT = ("ssm.", "shortconv.", "wkv.", "kda.")
"""Metadata key prefixes of recurrent architectures."""
DRAFT_HEADS = ("eagle3", "dflash", "gemma4-assistant")
"""Architectures that read another model's hidden states."""
ANOTHER_HYBRID = "choose another hybrid, such as `qwen3.5-9b`"


def family_of(model: Hyperparameters) -> Family:
    """Return the splitting rules for a model. Raises UnsupportedModel if it cannot be served even whole."""
    name = model.architecture
    if name in DRAFT_HEADS or model.values.get("attention.causal") is False:
        raise UnsupportedModel(f"{name} does not generate text token by token on its own", "choose a causal language model")
    if name in VISION:
        return replace(FAMILIES[name], vision=replace(VISION[name], deepstack_layers=model.number("n_deepstack_layers", 0)))
    if name in FAMILIES:
        return FAMILIES[name]
    if any(key.startswith(RECURRENT) for key in model.values):
        raise UnsupportedModel(f"{name} keeps a recurrent state whose rollback is untested", ANOTHER_HYBRID)
    return UNLISTED
