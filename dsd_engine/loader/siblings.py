"""The small model that drafts for each common family of targets, and the general drafter for all other targets.

A family is recognised by its vocabulary, so fine-tunes, renamed files and Ollama blobs need no entry of their own.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import PurePath

from dsd_core.errors import DsdError, OutOfCapacity, VocabularyMismatch
from dsd_core.planning.drafter_choice import LARGER_ACCEPTANCE, SMALL_ACCEPTANCE, Acceptance, DraftModel
from dsd_core.sizes import format_bytes
from dsd_engine.llama_cpp.ipc.process import gpus_of, preferred_library
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.tokenizer.token_table import PADDING
from dsd_engine.loader.draft_vocabulary import can_draft
from dsd_engine.loader.drafter_cache import MAX_DRAFTER_BYTES
from dsd_engine.loader.find import find_model
from dsd_engine.model.drafter_memory import MIN_SHARE_TOKENS
from dsd_engine.model.interface import Model, Runtime
from dsd_engine.weights import toy_model
from dsd_engine.weights.gguf.format import decode

MIN_SIZE_RATIO = 5
"""How many times larger than its drafter a target must be, in layers times hidden size squared.

For a mixture of experts that follows the parameters which one token reads, and so its time. gpt-oss-20b reads six times as many
as the general drafter and counts as 6.8; OLMoE reads twice as many and counts as 2.3."""
MIN_LARGER_SIZE_RATIO = 3
"""The least ratio of sizes for a larger sibling. Its prior of acceptance was measured at 3.4."""
RESERVED_TOKENS = 8192
"""The tokens of a drafter's KV cache that a node leaves memory for at least. A longer context then gets a window."""
BUFFER_BYTES = 256 << 20
"""A drafter's compute buffers and logits. What they leave goes to its KV cache."""
CHECKPOINT_FACTOR = 4
"""The memory of a drafter in PyTorch's float32, as a multiple of its GGUF file."""
AUTO = "auto"


@dataclass(frozen=True, slots=True)
class DrafterSize:
    """The bytes of a draft model's weights, and the memory that a node reserves for it."""

    weights: int = 0
    memory: int = 0
    is_general: bool = False
    """Whether it stands in for a sibling. It gains less than one, so it must not cost the target any context."""
    family: tuple[DraftModel, ...] = ()
    """The automatic drafter and its larger sizes; empty for a named one."""


NO_DRAFTER = DrafterSize()


@dataclass(frozen=True, slots=True)
class Sibling:
    """A draft model in both formats, from repositories that need no access token."""

    marker: tuple[str, int]
    """A control token and the id that it has in this family only."""
    num_layers: int
    hidden_size: int
    safetensors: str
    gguf: str
    gguf_gigabytes: float = 0.0
    """About the size of the GGUF file. It is listed so that a node reserves memory without asking the hub."""
    token_bytes: int = 0
    """About the bytes of KV cache per token. For a hybrid they include a share of its recurrent states."""
    keyword: str = ""
    """A word that must occur in the target's name, to tell apart families that share a vocabulary."""


@dataclass(frozen=True, slots=True)
class LargerSibling:
    """A draft model of about three times a sibling's size. It comes only as GGUF, since PyTorch's steps would be too slow."""

    num_layers: int
    hidden_size: int
    gguf: str
    gguf_gigabytes: float
    token_bytes: int


GENERAL_DRAFTER = Sibling(("<think>", 151667), 28, 1024, "Qwen/Qwen3-0.6B", "Qwen/Qwen3-0.6B-GGUF:Q8_0", 0.64, 114_688)
"""The drafter of targets without a sibling, through a translation between the tokenizers.

Qwen3-0.6B has the Apache 2.0 licence, knows code and over 100 languages, and is small. Unlike the newer Qwen3.5-0.8B, it is no
hybrid, so it can draft trees."""

SIBLINGS = (
    Sibling(
        ("<repo_name>", 3), 30, 576,
        "HuggingFaceTB/SmolLM2-135M-Instruct", "HuggingFaceTB/SmolLM2-135M-Instruct:Q8_0", 0.145, 23_040,
    ),
    Sibling(
        ("<|eot_id|>", 128009), 16, 2048,
        "unsloth/Llama-3.2-1B-Instruct", "bartowski/Llama-3.2-1B-Instruct-GGUF:Q4_K_M", 0.81, 32_768,
    ),
    GENERAL_DRAFTER,
    Sibling(("<think>", 248068), 24, 1024, "Qwen/Qwen3.5-0.8B", "unsloth/Qwen3.5-0.8B-GGUF:Q8_0", 0.82, 32_768),
    Sibling(
        ("<think>", 151648), 28, 1536,
        "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B", "bartowski/DeepSeek-R1-Distill-Qwen-1.5B-GGUF:Q4_K_M", 1.12, 28_672,
    ),
    Sibling(
        ("<|im_start|>", 151644), 24, 896,
        "Qwen/Qwen2.5-Coder-0.5B-Instruct", "Qwen/Qwen2.5-Coder-0.5B-Instruct-GGUF:Q8_0", 0.68, 12_288, keyword="coder",
    ),
    Sibling(
        ("<|im_start|>", 151644), 24, 896, "Qwen/Qwen2.5-0.5B-Instruct", "Qwen/Qwen2.5-0.5B-Instruct-GGUF:Q8_0", 0.68, 12_288
    ),
    Sibling(("<|turn>", 105), 35, 1536, "google/gemma-4-E2B-it", "unsloth/gemma-4-E2B-it-GGUF:Q4_K_M", 3.11, 18_432),
    Sibling(("<start_of_turn>", 105), 18, 640, "unsloth/gemma-3-270m-it", "unsloth/gemma-3-270m-it-GGUF:Q8_0", 0.3, 18_432),
    Sibling(("<start_of_turn>", 106), 26, 2304, "unsloth/gemma-2-2b-it", "bartowski/gemma-2-2b-it-GGUF:Q4_K_M", 1.71, 106_496),
)  # fmt: skip
"""The known draft models. The first match wins, because Qwen3 also has the marker token of Qwen2.5."""

LARGER_SIBLINGS = {
    "HuggingFaceTB/SmolLM2-135M-Instruct": LargerSibling(32, 960, "HuggingFaceTB/SmolLM2-360M-Instruct:Q8_0", 0.39, 40_960),
    "unsloth/Llama-3.2-1B-Instruct": LargerSibling(28, 3072, "bartowski/Llama-3.2-3B-Instruct-GGUF:Q4_K_M", 2.02, 114_688),
    "Qwen/Qwen3-0.6B": LargerSibling(28, 2048, "unsloth/Qwen3-1.7B-GGUF:Q4_K_M", 1.11, 114_688),
    "Qwen/Qwen3.5-0.8B": LargerSibling(24, 2048, "unsloth/Qwen3.5-2B-GGUF:Q4_K_M", 1.28, 32_768),
    "Qwen/Qwen2.5-Coder-0.5B-Instruct": LargerSibling(28, 1536, "Qwen/Qwen2.5-Coder-1.5B-Instruct-GGUF:Q4_K_M", 1.12, 28_672),
    "Qwen/Qwen2.5-0.5B-Instruct": LargerSibling(28, 1536, "Qwen/Qwen2.5-1.5B-Instruct-GGUF:Q4_K_M", 1.12, 28_672),
    "unsloth/gemma-3-270m-it": LargerSibling(26, 1152, "unsloth/gemma-3-1b-it-GGUF:Q8_0", 1.07, 26_624),
}
"""The next size of a family, by the checkpoint of its sibling. It drafts for far pipelines (`planning/drafter_choice.py`)."""


def find_drafters(target: Model, vocabulary: Mapping[str, int]) -> list[str]:
    """Return the target's sibling or else the general drafter in the formats that suit, best first; none for a small target."""
    drafter = choose_among_known(_name_of(target), target.shape.num_layers, target.shape.hidden_size, vocabulary)
    return _in_formats(drafter, target) if drafter else []


def find_siblings(target: Model, vocabulary: Mapping[str, int]) -> list[str]:
    """Return the target's sibling for a drafter node. That has a machine to itself, so it only must not be the larger one."""
    drafter = _sibling_in_family(_name_of(target), vocabulary)
    is_small = drafter and _size_ratio(target.shape.num_layers, target.shape.hidden_size, drafter) >= 1
    return _in_formats(drafter, target) if drafter and is_small else []


def has_smaller_sibling(name: str, num_layers: int, hidden_size: int, vocabulary: Mapping[str, int]) -> bool:
    """Return whether a drafter node would run a smaller model than this target. An equal one drafts no faster than it."""
    drafter = _sibling_in_family(name, vocabulary)
    return drafter is not None and _size_ratio(num_layers, hidden_size, drafter) > 1


def _in_formats(drafter: Sibling, target: Model) -> list[str]:
    if isinstance(target, GgufModel) or (download_bytes(drafter.safetensors) or 0) > MAX_DRAFTER_BYTES:
        return [drafter.gguf]
    return [drafter.gguf, drafter.safetensors] if llama_cpp_has_gpu() else [drafter.safetensors]


def find_drafter(target: Model, vocabulary: Mapping[str, int]) -> str:
    """Return the best of `find_drafters`, or ""."""
    return next(iter(find_drafters(target, vocabulary)), "")


@cache
def llama_cpp_has_gpu() -> bool:
    """Return whether llama.cpp can draft on a GPU. There PyTorch launches nearly as many kernels for a draft as for a pass."""
    try:
        return bool(gpus_of(preferred_library(library.candidates())))
    except DsdError:
        return False


def drafter_for(target: Model) -> str:
    """Return the result of `find_drafter` for a caller that has no tokenizer. Raises DsdError."""
    # The toy model's drafter comes with DSD, and its tokenizer may take seconds to import.
    return "" if toy_model.is_embedded(target.name) else find_drafter(target, vocabulary_of(target))


def choose_among_known(name: str, num_layers: int, hidden_size: int, vocabulary: Mapping[str, int]) -> Sibling | None:
    """Return the family's sibling if the target is large enough for it, or else the general drafter if it is for that."""
    for drafter in filter(None, (_sibling_in_family(name, vocabulary), GENERAL_DRAFTER)):
        if _size_ratio(num_layers, hidden_size, drafter) >= MIN_SIZE_RATIO:
            return drafter
    return None


def _size_ratio(num_layers: int, hidden_size: int, drafter: Sibling | LargerSibling) -> float:
    return num_layers / drafter.num_layers * (hidden_size / drafter.hidden_size) ** 2


def _sibling_in_family(name: str, vocabulary: Mapping[str, int]) -> Sibling | None:
    family = (each for each in SIBLINGS if vocabulary.get(each.marker[0]) == each.marker[1] and each.keyword in name.lower())
    return next(family, None)


def _name_of(target: Model) -> str:
    title = target.weights.header.value("general.name") if isinstance(target, GgufModel) else ""
    return f"{PurePath(target.name).name} {title}"


def short_title(drafter: str) -> str:
    """Return a drafter's name without its owner, format and quantisation, as in "Qwen3-0.6B"."""
    return drafter.partition(":")[0].rpartition("/")[2].removesuffix("-GGUF").removesuffix("-Instruct").removesuffix("-it")


def vocabulary_of(model: Model) -> Mapping[str, int]:
    """Return the id of each token but padding. A GGUF model's come from its header, without a worker. Raises DsdError."""
    if isinstance(model, GgufModel) and (place := model.weights.header.places.get("tokenizer.ggml.tokens")):
        tokens = decode(model.weights.file.beginning(place.stop)[place.start : place.stop])
        if isinstance(tokens, list):
            return {token: number for number, token in enumerate(tokens) if not PADDING.fullmatch(str(token))}
    return model.tokenizer().get_vocab()  # The toy models have their tokenizer beside the file.


def drafter_size(target: Model, choice: str) -> DrafterSize:
    """Return the size of the draft model `choice`, or else of the one that `find_drafter` chooses, or NO_DRAFTER.

    A named drafter may be missing, or share too few tokens with the target. The node reports that when it fetches one.
    """
    if choice == AUTO and toy_model.is_embedded(target.name):
        return NO_DRAFTER
    try:
        vocabulary = vocabulary_of(target)
    except DsdError:
        return NO_DRAFTER
    if choice != AUTO:
        with suppress(DsdError):
            named = find_model(choice)
            if can_draft(vocabulary_of(named), vocabulary):
                runtime, layers = named.runtime("cpu"), range(named.shape.num_layers)
                bare, reserved = runtime.parts().size(), runtime.size(min(RESERVED_TOKENS, named.shape.max_positions))
                return DrafterSize(bare.span_bytes(layers) - bare.buffers, reserved.span_bytes(layers))
    return _automatic_size(target, vocabulary)


def _automatic_size(target: Model, vocabulary: Mapping[str, int]) -> DrafterSize:
    name = _name_of(target)
    drafter = choose_among_known(name, target.shape.num_layers, target.shape.hidden_size, vocabulary)
    if drafter is None:
        return NO_DRAFTER
    is_gguf = find_drafter(target, vocabulary) == drafter.gguf
    is_general = drafter is not _sibling_in_family(name, vocabulary)
    if is_gguf and not is_general:
        family = gguf_sizes(drafter, target.shape.num_layers, target.shape.hidden_size)
    else:
        family = (_draft_model(drafter, SMALL_ACCEPTANCE, 1 if is_gguf else CHECKPOINT_FACTOR),)
    return DrafterSize(family[0].weights, family[0].memory, is_general, family)


def drafter_family(target: Model, vocabulary: Mapping[str, int]) -> tuple[DraftModel, ...]:
    """Return the target's automatic draft model and then its larger sizes, or none."""
    return _automatic_size(target, vocabulary).family


def gguf_sizes(sibling: Sibling, num_layers: int, hidden_size: int) -> tuple[DraftModel, ...]:
    """Return a sibling in GGUF, and then its larger size if a target of these dimensions is large enough for that."""
    smallest, larger = _draft_model(sibling, SMALL_ACCEPTANCE), LARGER_SIBLINGS.get(sibling.safetensors)
    if larger is None or _size_ratio(num_layers, hidden_size, larger) < MIN_LARGER_SIZE_RATIO:
        return (smallest,)
    return smallest, _draft_model(larger, LARGER_ACCEPTANCE)


def _draft_model(drafter: Sibling | LargerSibling, acceptance: Acceptance, size_factor: int = 1) -> DraftModel:
    weights = int(1e9 * drafter.gguf_gigabytes) * size_factor
    memory = weights + RESERVED_TOKENS * drafter.token_bytes + BUFFER_BYTES
    return DraftModel(drafter.gguf, weights, memory, acceptance)


def require_drafter(name: str, target: Model | None) -> None:
    """Raise DsdError unless the draft model `name` can be opened, and can draft for `target` if that is known."""
    drafter = find_model(name)
    if target is not None and not can_draft(vocabulary_of(drafter), vocabulary_of(target)):
        raise VocabularyMismatch(f"{name} shares too few tokens with {target.name}", "name another drafter, or `auto`")


def download_bytes(drafter: str) -> int | None:
    """Return about how much a known drafter's download is, or None for any other. A checkpoint has 16 bits per weight."""
    for each in (*SIBLINGS, GENERAL_DRAFTER):
        if drafter in (each.gguf, each.safetensors):
            bits = 8.5 if each.gguf.endswith("Q8_0") else 5
            return int(1e9 * each.gguf_gigabytes * (1 if drafter == each.gguf else 16 / bits))
    return None


def can_give_way(drafter: Model | str) -> bool:
    """Return whether a GGUF target's draft model runs in a process of its own, whose end frees all of its memory."""
    try:
        return drafter == AUTO or isinstance(find_model(drafter) if isinstance(drafter, str) else drafter, GgufModel)
    except DsdError:  # The plan is then for the automatic drafter.
        return True


def drafter_cache_bytes(drafter: Model, runtime: Runtime, memory: int) -> int:
    """Return the limit of the KV cache of a draft model for which a node has left `memory` bytes. Raises OutOfCapacity."""
    layers, size = range(drafter.shape.num_layers), runtime.size(0)
    fixed = size.span_bytes(layers) - max(0, size.buffers - BUFFER_BYTES)
    least = sum(runtime.size(min(MIN_SHARE_TOKENS, drafter.shape.max_positions)).layers) - sum(size.layers)
    if fixed + least > memory:
        needs = f"it needs {format_bytes(fixed + least)}, and the node has left {format_bytes(memory)}"
        raise OutOfCapacity(needs, "name it with --drafter, so that the node plans for it")
    return memory - fixed
