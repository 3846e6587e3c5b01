"""Reads adapter_config.json, and refuses by name every adapter that is more than W + scale * B @ A."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.weights.hub.checkpoint_files import ADAPTER_CONFIG, MERGE_ADAPTER
from dsd_engine.weights.hub.repair import how_to_repair

VARIANTS = {
    "use_dora": "DoRA",
    "use_qalora": "QA-LoRA",
    "use_bdlora": "BD-LoRA",
    "alora_invocation_tokens": "activated LoRA",
    "arrow_config": "Arrow",
    "kasa_config": "KaSA",
    "monteclora_config": "MonteCLoRA",
    "lora_bias": "LoRA with lora_bias",
    "layer_replication": "LoRA with layer_replication",
    "trainable_token_indices": "LoRA with trainable_token_indices",
    "fan_in_fan_out": "LoRA with fan_in_fan_out",
}
"""The name of each variant that is not merged, by the setting that switches it on."""
PLAIN_INITIALISATIONS = (True, False, "gaussian", "eva", "orthogonal")
"""The values of `init_lora_weights` that leave the base as it is. PiSSA, OLoRA, LoftQ and others train on a changed base."""
DEFAULT_RANK = DEFAULT_ALPHA = 8
"""PEFT's defaults."""
MAX_SETTING = 1 << 20
"""The largest rank or alpha, far above real ones."""
MAX_CHOICES = 3
"""The most groups and repetitions in a pattern. With more, or with a repeated group, matching could take hours."""

Patterns = Mapping[re.Pattern[str], float]


@dataclass(frozen=True, slots=True)
class LoraConfig:
    base: str
    """The hub id or directory of the base model."""
    revision: str
    """The base's revision on the hub, or ""."""
    rank: float
    alpha: float
    rank_patterns: Patterns
    alpha_patterns: Patterns
    is_rank_stabilised: bool
    in_every_layer: frozenset[str]
    """The modules, such as `q_proj`, that were adapted in every layer that has them."""

    @classmethod
    def parse(cls, settings: Mapping[str, Any], place: str) -> "LoraConfig":
        """Raises UnsupportedModel for another kind of adapter, and InvalidWeights if the settings are malformed."""
        if kind := _other_kind(settings):
            raise UnsupportedModel(f"{place} is an adapter of the kind {kind}, and DSD merges only plain LoRA", MERGE_ADAPTER)
        try:
            return cls(
                base=str(settings.get("base_model_name_or_path") or ""),
                revision=str(settings.get("revision") or ""),
                rank=_number(settings.get("r", DEFAULT_RANK)),
                alpha=_number(settings.get("lora_alpha", DEFAULT_ALPHA)),
                rank_patterns=_patterns(settings.get("rank_pattern") or {}),
                alpha_patterns=_patterns(settings.get("alpha_pattern") or {}),
                is_rank_stabilised=bool(settings.get("use_rslora")),
                in_every_layer=_in_every_layer(settings),
            )
        except (ValueError, OverflowError, re.error) as error:
            cause = f"the {ADAPTER_CONFIG} of {place} is malformed: {error}"
            raise InvalidWeights(cause, f"correct that, or {how_to_repair(place)}") from error

    def rank_of(self, target: str) -> float:
        """Return the rank of a module or parameter, given its full name in the model that was trained."""
        return _first_match(self.rank_patterns, target, self.rank)

    def scale_of(self, target: str) -> float:
        """Return the factor of B @ A for a module or parameter. Its rank must be positive."""
        alpha = _first_match(self.alpha_patterns, target, self.alpha)
        rank = self.rank_of(target)
        return alpha / (math.sqrt(rank) if self.is_rank_stabilised else rank)


def _other_kind(settings: Mapping[str, Any]) -> str:
    """Name the adapter's kind, or return "" for plain LoRA of a language model."""
    if "peft_type" not in settings:
        return "MLX" if "lora_parameters" in settings else "that has no peft_type"
    if settings["peft_type"] != "LORA":
        return f"{settings['peft_type']!r:.40}"
    if settings.get("task_type") not in (None, "CAUSAL_LM"):
        return f"LoRA for the task {settings['task_type']!r:.40}"
    if settings.get("init_lora_weights", True) not in PLAIN_INITIALISATIONS:
        return f"LoRA with the initialisation {settings['init_lora_weights']!r:.40}"
    return next((name for key, name in VARIANTS.items() if settings.get(key)), "")


def _number(value: Any) -> float:
    if type(value) not in (int, float) or not abs(value) <= MAX_SETTING:
        raise ValueError(f"{value!r:.40} is no rank or alpha")
    return float(value)


def _patterns(stated: Any) -> Patterns:
    if not isinstance(stated, dict):
        raise ValueError(f"{stated!r:.40} is no object of patterns")
    for pattern in stated:
        if len(re.findall(r"[(*+?{]", pattern)) > MAX_CHOICES or re.search(r"\)[*+{]", pattern):
            raise ValueError(f"the pattern {pattern!r:.100} is too complex")
    return {re.compile(rf"(.*\.)?({pattern})$"): _number(value) for pattern, value in stated.items()}


def _first_match(patterns: Patterns, target: str, default: float) -> float:
    return next((value for pattern, value in patterns.items() if pattern.match(target)), default)


def _in_every_layer(settings: Mapping[str, Any]) -> frozenset[str]:
    targets = settings.get("target_modules")
    is_narrowed = settings.get("layers_to_transform") not in (None, []) or settings.get("exclude_modules")
    return frozenset(map(str, targets)) if isinstance(targets, list) and not is_narrowed else frozenset()
