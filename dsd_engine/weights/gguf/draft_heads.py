"""Recognises the draft heads in GGUF files, and checks them against their target model.

An MTP layer becomes part of the last span's file, wherever it is stored, so it shares the embedding and the LM head. An
EAGLE-3, DFlash or DSpark head is a model of its own.
"""

from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from dsd_core.errors import UnsupportedModel
from dsd_core.speculation.drafting.vocabulary_ranges import TokenRange, ranges_for
from dsd_core.speculation.frames import MAX_HEAD_DEPTH
from dsd_core.wire.heads import MAX_TAPS
from dsd_engine.weights.gguf.cuts import DRAFT_LAYERS, PATTERN, WINDOW, Cut, Cutter, Piece, position_bytes
from dsd_engine.weights.gguf.format import Value, damaged, decode, encode
from dsd_engine.weights.gguf.head_block import Block
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.weights import Weights

MTP, EAGLE3, DFLASH, DSPARK = "mtp", "eagle3", "dflash", "dspark"
MTP_ARCHITECTURES = (
    "qwen35", "qwen35moe", "qwen3next", "qwen4exp", "glm4moe", "glm-dsa", "glm5-next", "deepseek2", "deepseek32", "deepseek4",
    "cohere2moe", "mimo2", "step35", "hy_v3", "nemotron_h_moe", "bailingmoe3",
)  # fmt: skip
"""The architectures whose MTP layer llama.cpp can run behind a span. Each is tested with a tiny model."""
MTP_AFTER_MERGE = ("glm5-next",)
"""The architectures whose MTP layer reads the residual streams after they are merged into one."""
MTP_SHAPE_KEYS = ("embedding_length", "attention.key_length", "expert_count", "expert_feed_forward_length")
"""Hyperparameters in which an MTP file must equal its model."""
MAX_HEAD_LAYERS = 16
"""The most layers that a head's file may declare. Of MTP layers only the first is used, for every draft step."""
FINAL_TAP_ARCHITECTURES = ("deepseek4", "gpt-oss", "nemotron_h", "nemotron_h_moe")
"""The architectures whose last layer's output can be tapped too, before the final norm, as llama.cpp's own heads read it.
Most others compute that layer only for the rows with logits."""
MAX_VOCABULARY_DIFFERENCE = 0.01
"""The fraction of tokens that may differ between a head and its model. Fine-tunes rename reserved tokens."""
BOUNDED_WINDOWS, MIN_BOUNDED_CELLS = 7, 8192
"""The KV cache of a head with sliding layers: a window for each of six conversations, and one for their rollbacks."""
MTP_PASS_ROWS = 256
"""The most rows of an MTP layer's pass. A mixture reads most of its experts in each pass of a prefill, so passes of 64 take
2.6 times as long on a virtual GPU. More rows save little more, and enlarge the attention mask, which grows with the context."""
OWN_MODEL_PASS_ROWS = 64
"""The most rows of a pass of the other heads. They have an encoder, so llama.cpp reserves logits for every row."""
EMBEDDING, TOKENS = "token_embd.weight", "tokenizer.ggml.tokens"
MASK_TOKEN = "tokenizer.ggml.mask_token_id"
TOKEN_TYPES, CONTROL_TYPES = "tokenizer.ggml.token_type", (3, 4)
"""llama.cpp's types for the tokens of a chat format: control tokens, and user-defined ones such as `<think>`."""


@dataclass(frozen=True, slots=True)
class HeadFile:
    """The description from which a worker loads a head beside the last span."""

    kind: str
    layers: tuple[int, ...]
    """The layers whose inputs it reads, in its own order. The model's layer count stands for the final hidden state."""
    tap_width: int
    """The values per row in each tap."""
    position_bytes: int
    """The head's KV cache bytes per token."""
    path: Path | None = None
    """The head's own file, or None if it is part of the span's."""
    inner_layers: tuple[int, ...] = ()
    """The increasing `layers` that a stage before the last may have to tap."""
    streams: int = 1
    """The number of residual streams in a tap, of which the head reads the mean."""
    block: Block | None = None
    """The block of a head that drafts several tokens in one pass."""
    unread_width: int = 0
    """The values that follow the residual streams in a tap."""
    cells: int = 0
    """The fixed size of its KV cache in tokens, or 0 if that is as large as the target's."""
    ranges: tuple[TokenRange, ...] = ()
    """The ranges of the vocabulary to which its logits may be trimmed."""

    @property
    def pass_rows(self) -> int:
        return MTP_PASS_ROWS if self.kind == MTP else OWN_MODEL_PASS_ROWS

    @property
    def fixed_cache_bytes(self) -> int:
        return self.cells * self.position_bytes

    @property
    def bytes_per_target_cell(self) -> int:
        return 0 if self.cells else self.position_bytes


@dataclass(frozen=True, slots=True)
class HeadPlan:
    """A validated head, with the weights and the cutter from which the last span is built when it has that head."""

    file: HeadFile
    weights: Weights
    cutter: Cutter
    source: Weights
    """The head as it was found, which may be the model's own file."""
    own: tuple[Cut, Weights] | None = None
    """The plan and the source of the head's own file, if it needs one."""
    is_in_hash_list: bool = True
    """Whether a founder that has its file lists it with the model's, so that it counts in the model's root."""

    @property
    def own_bytes(self) -> int:
        """The memory that it adds whatever the context: its own file's weights, and a KV cache of a fixed size."""
        return (self.own[0].weight_bytes if self.own else 0) + self.file.fixed_cache_bytes


def has_mtp_layer(weights: Weights, num_layers: int) -> bool:
    return f"blk.{num_layers}.nextn.eh_proj.weight" in weights.places


def plan_head(head: Weights, target: Weights, cutter: Cutter) -> HeadPlan:
    """Validate a head, which may be the target's own file. Raises UnsupportedModel or InvalidWeights."""
    model = Hyperparameters.of(head.header, str(head.file))
    if model.architecture == EAGLE3:
        plan = _plan_eagle3(model, head, target, cutter)
    elif model.architecture == DFLASH:
        plan = _plan_dflash(model, head, target, cutter)
    elif has_mtp_layer(head, model.num_layers):
        plan = _plan_mtp(model, head, target, cutter)
    else:
        raise UnsupportedModel(f"{head.file} is no MTP, EAGLE-3, DFlash or DSpark head", "name one of those with --draft-head")
    if head is not target:
        _require_same_vocabulary(model, head, target)
    return plan


def _plan_mtp(model: Hyperparameters, head: Weights, target: Weights, cutter: Cutter) -> HeadPlan:
    base, layer = cutter.model, cutter.num_layers
    if (model.architecture, model.num_layers) != (base.architecture, layer):
        raise _mismatch(head, "model", f"{model.architecture[:100]} with {model.num_layers} layers")
    if not 0 < (count := model.stored_layers - layer) <= MAX_HEAD_LAYERS:
        raise damaged(str(head.file), f"it has an MTP layer, and its {model.key(DRAFT_LAYERS)} is {count}")
    for key in MTP_SHAPE_KEYS:
        if model.stored.get(model.key(key)) != base.stored.get(base.key(key)):
            raise _mismatch(head, "model", f"its {key} differs")
    if model.architecture not in MTP_ARCHITECTURES:
        raise UnsupportedModel(f"the MTP layer of {model.architecture} models is not supported", "pass --draft-head off")
    weights = _with_layer_of(head, target, f"blk.{layer}.")
    with_head = cutter.for_head(_with_draft_layers(base, model), weights.tensors, draft_layers=1)
    width = base.number("embedding_length") if base.architecture in MTP_AFTER_MERGE else cutter.hidden_size
    file = HeadFile(MTP, (layer,), width, with_head.position_bytes[layer], ranges=_token_ranges(target))
    return HeadPlan(file, weights, with_head, head)


def _token_ranges(target: Weights) -> tuple[TokenRange, ...]:
    """Return the ranges of a model's vocabulary, or none if its file does not say which tokens are control tokens."""
    types = _tokenizer_array(target, TOKEN_TYPES)
    if not isinstance(types, np.ndarray):
        return ()
    return ranges_for(_vocab_size(target), np.isin(types, CONTROL_TYPES).nonzero()[0].tolist())


def _with_layer_of(head: Weights, target: Weights, prefix: str) -> Weights:
    """Return the target's weights, with the head's tensors in place of those whose names begin with `prefix`."""
    places = {name: place for name, place in target.places.items() if not name.startswith(prefix)}
    places |= {name: place for name, place in head.places.items() if name.startswith(prefix)}
    weights = replace(target, places=places)
    is_own_layer = weights.source_hash == target.source_hash
    return weights if is_own_layer else replace(weights, base_hash=target.source_hash, head_prefix=prefix)


def _with_draft_layers(base: Hyperparameters, head: Hyperparameters) -> Hyperparameters:
    """Extend a model's hyperparameters by those of a head's layers. The values for its own layers never change."""
    changes = {name: head.values[name] for name in ("block_count", DRAFT_LAYERS) if name in head.values}
    for name, value in head.values.items():
        own = base.values.get(name)
        if isinstance(value, np.ndarray) and isinstance(own, np.ndarray) and len(own) < len(value) == head.stored_layers:
            changes[name] = np.concatenate((own, value[len(own) :].astype(own.dtype)))
    stored = {base.key(name): encode(value) for name, value in changes.items()}
    return replace(base, values={**base.values, **changes}, stored={**base.stored, **stored})


def _plan_eagle3(model: Hyperparameters, head: Weights, target: Weights, cutter: Cutter) -> HeadPlan:
    layers = model.values.get("target_layers")
    if not isinstance(layers, np.ndarray) or layers.dtype.kind not in "iu" or len(layers) != 3 or model.stored_layers != 1:
        raise UnsupportedModel(f"{head.file} is not an EAGLE-3 head of one layer with three target_layers", "choose another")
    if (width := model.number("target_hidden_size")) != cutter.hidden_size:
        raise _mismatch(head, "model", f"hidden size {width}, not {cutter.hidden_size}")
    _require_tappable(layers.tolist(), head, cutter)
    file = HeadFile(EAGLE3, tuple(layers.tolist()), width, int(position_bytes(model, None)[0]))
    return _plan_own_file(file, model, head, target, cutter)


def _plan_dflash(model: Hyperparameters, head: Weights, target: Weights, cutter: Cutter) -> HeadPlan:
    """Plan a DFlash head, or one of its variants: DFlash 2 adds a selector, and DSpark a Markov head."""
    layers, base = model.values.get("target_layers"), cutter.model
    if not isinstance(layers, np.ndarray) or layers.dtype.kind not in "iu" or not 0 < len(layers) <= MAX_TAPS:
        raise UnsupportedModel(f"{head.file} is not a DFlash head with 1 to {MAX_TAPS} target_layers", "choose another")
    if not 0 < model.stored_layers <= MAX_HEAD_LAYERS:
        raise damaged(str(head.file), f"it has {model.stored_layers} layers")
    if (width := model.number("embedding_length")) != base.number("embedding_length"):
        raise _mismatch(head, "model", f"hidden size {width}, not {base.number('embedding_length')}")
    _require_tappable(layers.tolist(), head, cutter)
    block = _block_of(model, head, _vocab_size(target))
    kind, nbytes = DSPARK if block.follows_best else DFLASH, int(position_bytes(model, None).sum())
    file = HeadFile(kind, tuple(layers.tolist()), cutter.hidden_size, nbytes, streams=cutter.streams, block=block)
    file = replace(file, unread_width=cutter.hidden_size - cutter.streams * width, cells=_bounded_cells(model, base))
    return _plan_own_file(file, model, head, target, cutter)


def _bounded_cells(head: Hyperparameters, target: Hyperparameters) -> int:
    """Return the size of a sliding head's KV cache, or 0 for another head, or if the target's context is no longer."""
    window = head.number(WINDOW, 0) if PATTERN in head.values else 0  # Heads like DeepSeek V4's have other caches.
    cells = max(MIN_BOUNDED_CELLS, BOUNDED_WINDOWS * window)
    return cells if window and cells < target.number("context_length") else 0


def _require_tappable(layers: list[int], head: Weights, cutter: Cutter) -> None:
    last = cutter.num_layers - (cutter.model.architecture not in FINAL_TAP_ARCHITECTURES)
    if not 0 < min(layers) <= max(layers) <= last:
        raise _mismatch(head, "model", f"it reads layers {layers}, and 1 to {last} can be tapped")


def _block_of(model: Hyperparameters, head: Weights, vocab_size: int) -> Block:
    """Return a head's block, shortened to the most drafts that a client can ask for."""
    size, mask_token = model.number("block_size"), head.header.value(MASK_TOKEN)
    if type(mask_token) is not int or not 0 <= mask_token < vocab_size or size < 2:
        raise damaged(str(head.file), f"it needs a {MASK_TOKEN} within the vocabulary, and a block_size of at least 2")
    is_dspark = "markov_w1.weight" in head.places
    first_draft = 0 if is_dspark and model.values.get("sample_from_anchor") is not False else 1
    candidates = model.number("selector_top_k") if "selector_hidden.weight" in head.places else 0
    is_causal = model.values.get("attention.causal") is True
    return Block(min(size, first_draft + MAX_HEAD_DEPTH), mask_token, first_draft, is_causal, is_dspark, candidates)


def _plan_own_file(file: HeadFile, model: Hyperparameters, head: Weights, target: Weights, cutter: Cutter) -> HeadPlan:
    # The head takes the target's vocabulary size, which may be padded, so that both index logits alike.
    own = {
        "general.architecture": encode(model.architecture),
        "tokenizer.ggml.model": encode("none"),
        model.key("vocab_size"): encode(_vocab_size(target)),
    }
    pieces = {name: Piece(tensor.type, tensor.shape, name) for name, tensor in head.tensors.items()}
    with_head = cutter if EMBEDDING in pieces else cutter.for_head(cutter.model, cutter.tensors, draft_layers=0)
    file = replace(file, inner_layers=tuple(sorted(set(file.layers) - {cutter.num_layers})))
    return HeadPlan(file, target, with_head, head, (Cut({**model.stored, **own}, pieces, "", ""), head))


def _require_same_vocabulary(model: Hyperparameters, head: Weights, target: Weights) -> None:
    ours, theirs, expected = _tokens(head), _tokens(target), _vocab_size(target)
    tolerance = MAX_VOCABULARY_DIFFERENCE * expected
    if EMBEDDING in head.places and _vocab_size(head) < expected:  # llama.cpp would abort on a token beyond it
        raise _mismatch(head, "vocabulary", f"{_vocab_size(head)} tokens, not {expected}")
    if abs((size := len(ours) or model.number("vocab_size", expected)) - expected) > tolerance:
        raise _mismatch(head, "vocabulary", f"{size} tokens, not {expected}")
    if (differing := sum(one != other for one, other in zip(ours, theirs, strict=False))) > tolerance:
        raise _mismatch(head, "vocabulary", f"{differing} tokens differ")


def _vocab_size(weights: Weights) -> int:
    return weights.places[EMBEDDING].tensor.shape[-1]


def _tokens(weights: Weights) -> list[str]:
    """Return the tokens of a file's vocabulary, or none if it has no tokenizer."""
    tokens = _tokenizer_array(weights, TOKENS)
    return tokens if isinstance(tokens, list) else []


def _tokenizer_array(weights: Weights, key: str) -> Value | None:
    place = weights.header.places.get(key)
    return decode(weights.file.beginning(place.stop)[place.start :]) if place else None


def _mismatch(head: Weights, what: str, detail: str) -> UnsupportedModel:
    return UnsupportedModel(
        f"{head.file} is a draft head for another {what} ({detail})", "use one that was trained for this one"
    )
