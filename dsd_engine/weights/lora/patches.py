"""Matches the tensors of an adapter with those of its base, by their names and shapes alone. Nothing is read.

An adapter names the modules of the model in memory, which transformers may have renamed or fused since the base was saved.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from dsd_core.errors import DsdError, InvalidWeights, UnsupportedModel
from dsd_engine.weights.floats import FLOATS
from dsd_engine.weights.hub.checkpoint_files import ADAPTER_CONFIG, MERGE_ADAPTER
from dsd_engine.weights.hub.safetensors_header import StoredTensor
from dsd_engine.weights.hub.tensor_names import (
    BASE,
    HEAD,
    HEAD_NAMES,
    PREFIXES,
    decoder_names,
    is_harmless,
    standard_names,
    unwrapped,
)
from dsd_engine.weights.lora.config import LoraConfig
from dsd_engine.weights.lora.update import LowRankUpdate

NAME_THE_BASE = f"set base_model_name_or_path in {ADAPTER_CONFIG} to the model that it was trained on"
RENAMED = {
    ".mlp.": ".block_sparse_moe.",
    ".router.weight": ".router.layer.weight",
    ".experts.gate_up_proj": ".input_linear.weight",
    ".experts.down_proj": ".output_linear.weight",
}
"""Parts of names in transformers 5, and what the checkpoints of Mixtral and Granite have instead."""
EXPERT_MATRICES = {"gate_up_proj": (("gate_proj", "up_proj"), ("w1", "w3")), "down_proj": (("down_proj",), ("w2",))}
"""The matrices of one expert that make up each fused parameter, by their usual names and by Mixtral's."""
TRANSPOSED_EXPERTS = ("gpt_oss",)
"""The families whose fused experts are [experts, inputs, outputs]."""

_PEFT_PREFIX = "base_model.model."
_FACTOR = re.compile(r"(?P<module>.+)\.lora_(?:(?P<linear>[AB])\.weight|embedding_(?P<embedding>[AB]))")
_PEFT_WRAPPERS = re.compile(r"\.(base_layer|modules_to_save)(?![^.])")
_LAYER_NUMBER = re.compile(r"(?<=\.layers\.)\d+")


@dataclass(frozen=True, slots=True)
class Patch:
    """How one tensor of the merged model is made."""

    source: str
    """The name of the stored tensor that it starts from."""
    stored: StoredTensor
    is_saved: bool = False
    """Whether that tensor is in the adapter's file, as with `modules_to_save`, and not among the base's."""
    update: LowRankUpdate | None = None


class PatchFinder:
    """Finds the patches of one adapter. `place` and `base_place` name the adapter and its base in errors."""

    def __init__(
        self, config: LoraConfig, base: Mapping[str, StoredTensor], family: str, num_layers: int, place: str, base_place: str
    ) -> None:
        self._config, self._base, self._family, self._place, self._base_place = config, base, family, place, base_place
        embedding = "embed_in" if family == "gpt_neox" else "embed_tokens"
        names = standard_names(base, base_place, is_tied=True, embedding=embedding)
        self._names = decoder_names(names, num_layers, base_place)
        self._patches: dict[str, Patch] = {}
        standard_ends = f"{BASE}{embedding}.weight", HEAD
        self._tied = self._names[HEAD] if self._names[HEAD] == self._names[standard_ends[0]] else None
        """The one stored tensor that is both the embedding and the LM head, or None."""
        if self._tied is not None:
            self._untie(*standard_ends)
        self.ends = tuple(self._names[end] for end in standard_ends)
        """The names of the embedding and the LM head in the merged model."""

    def find(self, adapter: Mapping[str, StoredTensor]) -> dict[str, Patch]:
        """Return the patches by the names of the merged model's tensors. Raises UnsupportedModel or InvalidWeights."""
        pairs: dict[tuple[str, bool], dict[str, StoredTensor]] = {}
        for stored_name, stored in adapter.items():
            name = unwrapped(stored_name).removeprefix(_PEFT_PREFIX)
            if stored.dtype not in FLOATS or 0 in stored.shape:
                raise self._unused(name)
            if factor := _FACTOR.fullmatch(name):
                pair = pairs.setdefault((factor["module"], bool(factor["embedding"])), {})
                pair[factor["linear"] or factor["embedding"]] = stored
            elif ".original_module." not in name:  # That is the frozen twin of a module to save.
                self._replace(name, Patch(stored_name, stored, is_saved=True))
        self._require_one_vocabulary()
        for (module, is_embedding), pair in pairs.items():
            self._update(_PEFT_WRAPPERS.sub("", module), pair, is_embedding=is_embedding)
        if not self._patches:
            raise UnsupportedModel(f"{self._place} changes no weight of {self._base_place}", NAME_THE_BASE)
        self._require_every_layer()
        if self._tied is not None and not self._patches.keys().isdisjoint(self.ends):
            self._patches |= {end: self._patch_of(end) for end in self.ends}
        return self._patches

    def _untie(self, embedding: str, head: str) -> None:
        """Name the end that is not stored. In training, each end has its own update, although they share a weight."""
        if self._tied is not None and self._tied.endswith(HEAD_NAMES):
            inner = min(name for name in self._names if name.startswith(BASE) and name != embedding)
            prefix = self._names[inner].removesuffix(inner.removeprefix(BASE))
            self._names[embedding] = prefix + embedding.removeprefix(BASE)
        else:
            self._names[head] = HEAD

    def _patch_of(self, target: str) -> Patch:
        source = self._tied if self._tied is not None and target in self.ends else target
        return self._patches.get(target) or Patch(source, self._base[source])

    def _target(self, name: str) -> str | None:
        """Return the merged model's name for a parameter of the model in memory, or None if there is no such tensor."""
        if name.endswith(HEAD_NAMES):
            return self._names[HEAD]
        standard = BASE + name.removeprefix(max((prefix for prefix in PREFIXES if name.startswith(prefix)), key=len))
        for in_memory, stored in RENAMED.items():
            if standard not in self._names:
                standard = standard.replace(in_memory, stored)
        return self._names.get(standard) or (name if name in self._base else None)

    def _replace(self, name: str, patch: Patch) -> None:
        """Take a tensor that the adapter has saved whole. Only the vocabulary may have changed its size."""
        if (target := self._target(_PEFT_WRAPPERS.sub("", name))) is None:
            return self._require_harmless(name)
        saved, wanted = patch.stored.shape, self._patch_of(target).stored.shape
        if saved != wanted and not (target in self.ends and saved[1:] == wanted[1:]):
            raise self._other_base(f"its {name[:100]} is {list(saved)[:9]}, where the base has {list(wanted)}")
        self._patches[target] = patch
        if self._tied is not None and target in self.ends and ".base_layer." in name:  # The frozen weight of both ends.
            self._patches = dict.fromkeys(self.ends, patch) | self._patches

    def _update(self, module: str, pair: Mapping[str, StoredTensor], *, is_embedding: bool) -> None:
        if len(pair) < 2 or any(len(factor.shape) != 2 for factor in pair.values()):
            raise UnsupportedModel(f"{self._place} has no two matrices A and B for {module[:100]}", MERGE_ADAPTER)
        if module.endswith(".experts"):
            return self._update_experts(module, pair["A"], pair["B"])
        if (target := self._target(f"{module}.weight")) is None:
            return self._require_harmless(module)
        patch = self._patch_of(target)
        shape = (pair["A"].shape[1], pair["B"].shape[0]) if is_embedding else (pair["B"].shape[0], pair["A"].shape[1])
        if shape != patch.stored.shape:
            raise self._other_base(f"it updates {module[:100]} as {list(shape)}, where the base has {list(patch.stored.shape)}")
        scale = self._scale(module, pair["A"], pair["B"], experts=1)
        self._patches[target] = replace(patch, update=LowRankUpdate(pair["A"], pair["B"], scale, is_transposed=is_embedding))

    def _update_experts(self, module: str, lora_a: StoredTensor, lora_b: StoredTensor) -> None:
        """Update a fused parameter of a mixture. PEFT does not save which one it is, but only one has the right shape."""
        is_transposed = self._family in TRANSPOSED_EXPERTS
        outputs, inputs = lora_b.shape[0], lora_a.shape[1]
        rows, width = (inputs, outputs) if is_transposed else (outputs, inputs)
        for parameter in EXPERT_MATRICES:
            experts, targets = self._experts(module, parameter)
            patches = [self._patch_of(target) for target in targets]
            shapes = {patch.stored.shape for patch in patches}
            if not targets or shapes not in ({(experts, rows, width)}, {(experts * rows / len(targets), width)}):
                continue
            scale = self._scale(f"{module}.{parameter}", lora_a, lora_b, experts)
            for index, (target, patch) in enumerate(zip(targets, patches, strict=True)):
                update = LowRankUpdate(lora_a, lora_b, scale, experts, is_transposed, index * patch.stored.shape[-2])
                self._patches[target] = replace(patch, update=update)
            return
        raise self._other_base(f"it updates {module[:100]} as {[rows, width]}, and the base has no such experts")

    def _experts(self, module: str, parameter: str) -> tuple[int, list[str]]:
        """Return the number of experts in a fused parameter, and the stored tensors that hold its rows, in their order."""
        if fused := self._target(f"{module}.{parameter}"):
            return self._base[fused].shape[0], [fused]
        for matrices in EXPERT_MATRICES[parameter]:
            if targets := list(self._separate_experts(module, matrices)):
                return len(targets) // len(matrices), targets
        return 0, []

    def _separate_experts(self, module: str, matrices: tuple[str, ...]) -> Iterator[str]:
        for expert in range(len(self._base)):
            for matrix in matrices:
                if (target := self._target(f"{module}.{expert}.{matrix}.weight")) is None:
                    return
                yield target

    def _scale(self, target: str, lora_a: StoredTensor, lora_b: StoredTensor, experts: int) -> float:
        stated = self._config.rank_of(target)
        if not lora_a.shape[0] == lora_b.shape[1] == stated * experts:
            cause = f"the factors of {target[:100]} in {self._place} do not have the rank {stated:g} of its {ADAPTER_CONFIG}"
            raise InvalidWeights(cause, "take both files from the same save")
        return self._config.scale_of(target)

    def _require_harmless(self, name: str) -> None:
        """Refuse a tensor that has no place in the base. One for an encoder of images does not change the answer to text."""
        if not is_harmless(name):
            raise self._unused(name)

    def _require_one_vocabulary(self) -> None:
        embedding, head = (self._patch_of(end).stored.shape[0] for end in self.ends)
        if embedding != head:
            raise self._other_base(f"together they have an embedding of {embedding} tokens and an LM head of {head}")

    def _require_every_layer(self) -> None:
        """Refuse an adapter of a base that is as wide, but has fewer layers."""
        adapted = {name for name, patch in self._patches.items() if patch.update and ".experts." not in name}
        modules = tuple(f".{module}.weight" for module in self._config.in_every_layer)
        kinds = {_LAYER_NUMBER.sub("", name) for name in adapted if name.endswith(modules)}
        for name in self._names.values():
            if name not in adapted and name.endswith(modules) and _LAYER_NUMBER.sub("", name) in kinds:
                raise self._other_base(f"it has no update for {name[:100]}, although its target_modules name that")

    def _unused(self, name: str) -> DsdError:
        cause = f"{self._place} has weights for {name[:100]}, which {self._base_place} does not use"
        return UnsupportedModel(cause, NAME_THE_BASE, MERGE_ADAPTER)

    def _other_base(self, why: str) -> DsdError:
        return UnsupportedModel(f"{self._place} is no adapter of {self._base_place}: {why}", NAME_THE_BASE, MERGE_ADAPTER)
