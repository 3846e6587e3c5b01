"""The sampling parameters of requests that set none: those in the model's files, else its family's published ones."""

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.chat.reasoning_formats import handles_reasoning

log = logging.getLogger(__name__)

PARAMETERS = ("temperature", "top_k", "top_p", "min_p")
TRANSFORMERS = SamplingParams(temperature=1.0, top_k=50)
"""The defaults of transformers, which a generation_config.json that asks for sampling leaves out."""
FROM_FILES = "from the model's files"
MAX_TOP_K = 2**31 - 1
"""The largest stored top-k that is taken literally. Some files store -1 as an unsigned integer."""
UNSUPPORTED_SETTINGS = {
    **dict.fromkeys(("typical_p", "num_beams", "guidance_scale", "encoder_repetition_penalty"), 1),
    **dict.fromkeys(("epsilon_cutoff", "eta_cutoff", "penalty_alpha", "min_length", "min_new_tokens"), 0),
    **dict.fromkeys(("no_repeat_ngram_size", "encoder_no_repeat_ngram_size", "token_healing"), 0),
    **{name: [] for name in ("begin_suppress_tokens", "bad_words_ids", "force_words_ids", "sequence_bias", "stop_strings")},
    **dict.fromkeys(("top_h", "forced_bos_token_id", "forced_eos_token_id", "exponential_decay_length_penalty")),
    **dict.fromkeys(("dola_layers", "constraints", "watermarking_config")),
    **{"xtc_probability": 0, "mirostat": 0, "penalty_last_n": -1, "sequence": ""},  # GGUF's general.sampling.*
}
"""The generation settings that transformers or llama.cpp supports and DSD ignores, each with its neutral value."""


@dataclass(frozen=True, slots=True)
class ReasoningFamily:
    """A family of reasoning models, and the sampling parameters that its makers publish."""

    name: str
    params: SamplingParams
    architectures: tuple[str, ...] = ()
    """The family's names in GGUF and in config.json; empty if the family is known by `tag` alone."""
    tag: str = ""
    """Text in its chat template that tells it from other families, such as those that share an architecture."""

    def matches(self, architecture: str, template: str) -> bool:
        return (not self.architectures or architecture in self.architectures) and self.tag in template


QWEN35 = ("qwen35", "qwen35moe", "qwen4exp")
FAMILIES = (
    ReasoningFamily("DeepSeek V3.2", SamplingParams(1.0, 0.95), ("deepseek2", "deepseek32"), "｜DSML｜"),
    ReasoningFamily("DeepSeek V4", SamplingParams(1.0), tag="｜DSML｜"),
    ReasoningFamily("DeepSeek R1", SamplingParams(0.6, 0.95), tag="<｜Assistant｜>"),  # before the bases of its distills
    ReasoningFamily("Qwen3", SamplingParams(0.6, 0.95, 20), ("qwen3", "qwen3moe", "qwen3_moe", "qwen3next")),
    ReasoningFamily("Qwen3.6 and 3.8", SamplingParams(1.0, 0.95, 20), QWEN35, "preserve_thinking"),
    ReasoningFamily("Qwen3.5", SamplingParams(0.6, 0.95, 20), QWEN35),
    ReasoningFamily("SmolLM3", SamplingParams(0.6, 0.95), ("smollm3",)),
    ReasoningFamily("Gemma 4", SamplingParams(1.0, 0.95, 64), ("gemma4", "gemma4_text", "gemma4_unified_text")),
    ReasoningFamily("gpt-oss", SamplingParams(1.0), ("gpt-oss", "gpt_oss")),
    ReasoningFamily("Muse Glimmer", SamplingParams(1.0, 0.95, 64), ("muse-glimmer",)),
    ReasoningFamily("GLM", SamplingParams(1.0, 0.95), tag="[gMASK]"),
    ReasoningFamily("Kimi K2", SamplingParams(1.0, 0.95), tag="<|im_middle|>"),
    ReasoningFamily("MiniMax", SamplingParams(1.0, 0.95, 40), ("minimax-m2", "minimax_m2", "minimax-m3")),
    ReasoningFamily("Nemotron 3", SamplingParams(1.0, 0.95), ("nemotron_h_moe",)),
    ReasoningFamily("Mistral", SamplingParams(0.7, 0.95), tag="[THINK]"),
    ReasoningFamily("Seed-OSS", SamplingParams(1.1, 0.95), ("seed_oss",)),
    ReasoningFamily("Hy3", SamplingParams(0.9), ("hy_v3",)),
)
"""The first family that matches applies. The values are temperature, top-p and top-k, from the makers' model cards.

The cards are those of Qwen3-8B, Qwen3.6 and 3.8 27B, DeepSeek R1, V3.2 and V4-Flash, MiniMax M2.7 and Nemotron 3 Super, and
NVIDIA's of Kimi K2.6 and Mistral Medium 3.5. Other sources: generation_config.json of Qwen3.5-27B, Unsloth's defaults for Muse
Glimmer, the README of openai/gpt-oss, and Z.ai's API defaults from GLM 4.6 on.
"""
OTHER_REASONING = SamplingParams(0.6, 0.95)
"""Other reasoning models get the lowest published temperature and the usual top-p, since greedy reasoning tends to loop."""


@dataclass(frozen=True, slots=True)
class SamplingDefaults:
    """A model's default sampling parameters, and a phrase that says where they come from."""

    params: SamplingParams
    source: str

    def __str__(self) -> str:
        params, off = self.params, SamplingParams()
        names = (*(PARAMETERS if params.temperature else ()), "repetition_penalty")
        values = {name: getattr(params, name) for name in names}
        parts = [f"{name.replace('_', '-')} {value:g}" for name, value in values.items() if value != getattr(off, name)]
        return f"{', '.join(parts if params.temperature else ['greedy', *parts])} ({self.source})"


def sampling_defaults(settings: Mapping[str, Any], architecture: str, template: str) -> SamplingDefaults:
    """Return the defaults of a model with these generation settings and this chat template. Odd settings never raise."""
    stated = stated_sampling(settings, template)
    if stated.keys() & set(PARAMETERS):
        base, source = SamplingParams() if stated.get("temperature") == 0 else TRANSFORMERS, FROM_FILES
    elif not handles_reasoning(template):
        base = TRANSFORMERS if settings.get("do_sample") else SamplingParams()
        source = FROM_FILES if "do_sample" in settings else "the model's files name no parameters"
    elif family := next((family for family in FAMILIES if family.matches(architecture, template)), None):
        base, source = family.params, f"published for {family.name}"
    else:
        base, source = OTHER_REASONING, "the default for reasoning models"
    return SamplingDefaults(replace(base, **stated), source)


def stated_sampling(settings: Mapping[str, Any], template: str) -> dict[str, Any]:
    """Return the usable sampling parameters in a model's generation settings, and warn of the others.

    As in transformers, they count only with `do_sample`. A reasoning model is greedy only if its settings say so.
    """
    samples, reasons = settings.get("do_sample"), handles_reasoning(template)
    if samples is None:
        samples = reasons
    stated: dict[str, Any] = {"temperature": 0.0} if reasons and not samples else {}
    for name in ("repetition_penalty", *(PARAMETERS if samples else ())):
        if (stored := settings.get(name)) is None:
            continue
        try:
            stated[name] = _usable(name, stored)
        except (UsageError, TypeError, ValueError, OverflowError):
            log.warning("the model's files set %s to %.40r, which is ignored", name, stored)
    return stated


def end_tokens(settings: Mapping[str, Any]) -> list[int]:
    """Return the ids in `eos_token_id`, which is an id or a list. Entries that are no token ids are skipped."""
    stored = settings.get("eos_token_id")
    return [token for token in (stored if isinstance(stored, list) else [stored]) if type(token) is int and token >= 0]


def suppressed_tokens(settings: Mapping[str, Any], vocab_size: int) -> tuple[int, ...]:
    """Return the ascending ids of the tokens that a model must never generate. Entries that are no token ids are skipped."""
    stored = settings.get("suppress_tokens")
    entries = stored if isinstance(stored, list) else []
    return tuple(sorted({token for token in entries if type(token) is int and 0 <= token < vocab_size}))


def _usable(name: str, stored: Any) -> float:
    """Return a stored value as SamplingParams spells it. llama.cpp reads a negative one as off, or as greedy."""
    value = float(stored)
    if not math.isfinite(value):
        raise ValueError(name)
    if name == "top_k":
        return int(value) if 0 < value <= MAX_TOP_K else 0
    if name in ("temperature", "min_p"):
        value = max(value, 0.0)
    checked: dict[str, Any] = {name: value}
    SamplingParams(**checked)
    return value
