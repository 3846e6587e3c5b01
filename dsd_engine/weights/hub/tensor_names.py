"""The one rule by which PyTorch and the conversion to GGUF find a decoder's tensors in a safetensors checkpoint."""

import re
from collections.abc import Iterable, Mapping

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.weights.hub.repair import how_to_repair

BASE, HEAD = "model.", "lm_head.weight"
"""The standard prefix of the base model's tensors, and the standard name of the LM head."""
PREFIXES = (BASE, "", "gpt_neox.", "language_model.model.", "model.language_model.", "model.text_model.")
"""The prefixes that checkpoints use in place of BASE. The long ones belong to multimodal models."""
HEAD_NAMES = (HEAD, "embed_out.weight")

_WRAPPERS = re.compile(r"^(module\.)+|(?<![^.])(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")
"""The parts that DistributedDataParallel, torch.compile, activation checkpointing and FSDP add to names during training."""
_LAYER = re.compile(r"model\.layers\.(\d{1,6})\.")
_HARMLESS = re.compile(
    r"(^|\.)rotary_emb\.(original_)?inv_freq$|\.attention\.(masked_)?bias$"
    r"|^(model\.)?((vision|audio)_\w+|visual|embed_(vision|audio)|multi_modal_projector|connector|mtp)\."
)
"""The tensors without effect on the logits for text: buffers derived from the config, such as GPT-NeoX's causal mask, the
encoders of images and sound, and a draft head."""
_DRAFT_LAYER_MARK = "eh_proj.weight"
"""The tensor by which a layer after the last is known as a draft head for multi-token prediction."""


def unwrapped(name: str) -> str:
    """Return a tensor's name without the modules that wrapped the model while it was saved."""
    while _WRAPPERS.search(name):
        name = _WRAPPERS.sub("", name)
    return name


def standard_names(stored: Iterable[str], place: str, *, is_tied: bool, embedding: str = "embed_tokens") -> dict[str, str]:
    """Return each tensor's stored name by its standard one, as in `model.layers.0.mlp.up_proj.weight`.

    The result has both the `embedding` module's weight and HEAD. A stored head counts even if the config says that it
    `is_tied`, since fine-tuning may have changed it. A tied matrix may be stored under either name. Tensors outside the decoder
    keep their names. Raises InvalidWeights if an end is missing.
    """
    plain = {unwrapped(name): name for name in stored}
    prefix = _prefix_of(plain, embedding)
    heads = [start + name for name in HEAD_NAMES for start in ("", prefix.removesuffix(BASE), prefix)]
    head = next((name for name in heads if name in plain), None)

    names = {}
    for name, stored_name in plain.items():
        if name == head:
            names[HEAD] = stored_name
        elif name.startswith(prefix):
            names[BASE + name.removeprefix(prefix)] = stored_name
        else:
            names.setdefault(name, stored_name)

    ends = f"{BASE}{embedding}.weight", HEAD
    stored_ends = [names[end] for end in ends if end in names]
    for end in ends:
        if end in names:
            continue
        if not (is_tied and stored_ends):
            raise _missing_end(place, end, plain, has_other_end=bool(stored_ends))
        names[end] = stored_ends[0]
    return names


def decoder_names(names: Mapping[str, str], num_layers: int, place: str) -> dict[str, str]:
    """Return those of the `standard_names` that a backend must use. Raises UnsupportedModel for a layer beyond `num_layers`."""
    needed = {}
    for name, stored_name in names.items():
        layer = _LAYER.match(name)
        if layer and int(layer[1]) >= num_layers:
            if layer[0] + _DRAFT_LAYER_MARK not in names:
                raise unused_tensor(place, stored_name)
        elif not is_harmless(name):
            needed[name] = stored_name
    return needed


def is_harmless(name: str) -> bool:
    """Return whether leaving out a tensor keeps the decoder's logits for text."""
    return _HARMLESS.search(name) is not None


def unused_tensor(place: str, name: str) -> UnsupportedModel:
    """Return the error for a stored weight that would be left out, which could make it another model."""
    cause = f"{place} has the tensor {name[:100]}, which the language model in its config.json does not use"
    return UnsupportedModel(cause, "correct config.json", "save the model without that tensor")


def _prefix_of(names: Iterable[str], embedding: str) -> str:
    """Return the prefix of the token embedding, or else that of the first layer."""
    for known in (f"{embedding}.weight", "layers.0."):
        for prefix in PREFIXES:
            if any(name.startswith(prefix + known) for name in names):
                return prefix
    return BASE


def _missing_end(place: str, end: str, names: Iterable[str], *, has_other_end: bool) -> InvalidWeights:
    if has_other_end:
        remedy = 'if the embedding is also the LM head, set "tie_word_embeddings": true in config.json'
        return InvalidWeights(f"{place} lacks the tensor {end}", how_to_repair(place), remedy)
    example = min(names, default="")
    found = f"only others such as {example[:100]!r}" if example else "and no other"
    return InvalidWeights(f"{place} has no tensor {end}, {found}", "save the model with transformers' save_pretrained()")
