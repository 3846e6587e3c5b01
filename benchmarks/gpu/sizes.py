"""The models and the work for a card. A card under 24 GB gets the same models with fewer layers."""

from dataclasses import dataclass, replace

from dsd_core.errors import UsageError
from dsd_core.sizes import format_bytes
from testbed.emulation.bigram_models.checkpoint import Checkpoint
from testbed.emulation.random_gguf import CHAT_TEMPLATE
from testbed.emulation.virtual_gpu.hollow_model import MODELS, HollowModel
from testbed.emulation.virtual_gpu.vocabulary import LLAMA3, MINIATURE, QWEN35, SMOLLM2

GIB = 1 << 30
MIN_CARD_BYTES = 11 * GIB
"""A card of 12 GB has a little more."""
DESKTOP_BYTES = GIB
CONTEXT_BYTES = GIB // 2
"""The memory that the driver takes for each process that uses the card."""
SPARE_BYTES = GIB
"""The least that a PyTorch stage or drafter gets beyond its weights, for its KV cache and its graphs."""
PC_SPARE_BYTES = int(1.9 * GIB)
"""The memory that each of the README's PCs has beyond half of the 27B."""

LLAMA_8B = HollowModel("llama", LLAMA3, 32, 4096, 32, 8, 128, 14_336, 131_072)
LLAMA_1B = MODELS["Llama-3.2-1B"]
QWEN_27B = replace(MODELS["Qwen3.5-27B-MTP"], vocabulary=replace(QWEN35, template=CHAT_TEMPLATE))
"""This model's template opens no reasoning, which a random model would never close."""
LLAMA_DEVIATION, QWEN_DEVIATION = 7.0, 8.75
"""The deviation of the embedding, over the root of the number of layers, with which their disturbance grows."""
SHARP_ATTENTION = 3.0
"""The deviation of the attention scores. Among a thousand tokens, a few then get most of the weight."""


@dataclass(frozen=True, slots=True)
class Work:
    """The lengths of the requests in tokens, and their number."""

    prompt_tokens: int = 128
    answer_tokens: int = 128
    home_answer_tokens: int = 48
    """A plain token takes over 50 ms between two homes."""
    long_prompt_tokens: int = 30_000
    depths: tuple[int, ...] = (1000, 16_000)
    turns: int = 4


@dataclass(frozen=True, slots=True)
class Sizes:
    target: Checkpoint
    drafter: Checkpoint
    sensitive: Checkpoint
    """Two of the target's layers, whose logits depend on every step of a pass. The target's would hide most faults."""
    hybrid: HollowModel
    work: Work

    @property
    def hybrid_bytes(self) -> int:
        return _gguf_bytes(self.hybrid)

    @property
    def hybrid_deviation(self) -> float:
        return float(QWEN_DEVIATION * self.hybrid.layers**0.5)


def sizes_for(card_bytes: int) -> Sizes:
    """Return the deepest models whose two stages fit the card together. Raises UsageError if it is too small."""
    if card_bytes < MIN_CARD_BYTES:
        raise UsageError(f"the card has only {format_bytes(card_bytes)}", "use one of 12 GB or more, or run `dsd bench`")
    usable = card_bytes - DESKTOP_BYTES
    halves = range(LLAMA_1B.layers, 0, -1)
    pairs = (_pair(replace(LLAMA_8B, layers=2 * half), replace(LLAMA_1B, layers=half)) for half in halves)
    target, drafter = next(pair for pair in pairs if homes_bytes(*pair) <= usable)
    hybrids = (replace(QWEN_27B, layers=layers) for layers in range(QWEN_27B.layers, 0, -8))  # Each half has attention layers.
    hybrid = next(model for model in hybrids if two_pcs_bytes(model) <= usable)
    return Sizes(target, drafter, _sensitive(LLAMA_8B), hybrid, Work())


def tiny_sizes() -> Sizes:
    vocabulary = replace(SMOLLM2, template=CHAT_TEMPLATE)
    large = HollowModel("llama", vocabulary, 4, 128, 4, 2, 32, 256, 8192)
    small = HollowModel("llama", vocabulary, 2, 128, 4, 2, 32, 128, 8192)
    hybrid = HollowModel("qwen35", vocabulary, 8, 256, 4, 2, 256, 256, 8192, delta_heads=2, delta_key_heads=1, mtp_layers=1)
    work = Work(prompt_tokens=16, answer_tokens=16, home_answer_tokens=16, long_prompt_tokens=600, depths=(100, 600), turns=2)
    return Sizes(*_pair(large, small), _sensitive(replace(large, width=512)), hybrid, work)


def homes_bytes(target: Checkpoint, drafter: Checkpoint) -> int:
    """Return the least memory for two stages and a drafter."""
    return target.nbytes + drafter.nbytes + 3 * (CONTEXT_BYTES + SPARE_BYTES)


def two_pcs_bytes(model: HollowModel) -> int:
    return _gguf_bytes(model) + 2 * (CONTEXT_BYTES + PC_SPARE_BYTES)


def _pair(target: HollowModel, drafter: HollowModel) -> tuple[Checkpoint, Checkpoint]:
    deviation = LLAMA_DEVIATION * target.layers**0.5
    return Checkpoint(target, deviation, drafter.width), Checkpoint(drafter, deviation, drafter.width)


def _sensitive(model: HollowModel) -> Checkpoint:
    """Return a checkpoint whose embedding is as small as what a layer adds. Its vocabulary keeps the CPU's reference short."""
    shape = replace(model, layers=2, vocabulary=MINIATURE)
    share = model.width / LLAMA_8B.width
    return Checkpoint(shape, share**2 / 2, model.width, SHARP_ATTENTION / share)


def _gguf_bytes(model: HollowModel) -> int:
    return sum(tensor.nbytes for tensor in model.tensors().values())
