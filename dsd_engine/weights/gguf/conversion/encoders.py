"""Convert the checkpoint of a BERT or RoBERTa model, as sentence-transformers loads it, to a virtual GGUF file.

The file holds tokenizer.json as it is, since llama.cpp's WordPiece always lowers the case and strips accents.
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.weights.gguf.conversion.file import ConvertedFile, stored_tensors
from dsd_engine.weights.gguf.conversion.numbers import F32, type_for
from dsd_engine.weights.gguf.conversion.source import Source
from dsd_engine.weights.gguf.embedding_file import MAX_SEQ_LENGTH, TOKEN_TYPES, TOKENIZER_JSON, EmbeddingShape, Pooling
from dsd_engine.weights.gguf.format import StoredFile, TensorShape, Value, encode
from dsd_engine.weights.hub.repair import how_to_repair
from dsd_engine.weights.hub.repository import CONFIG, Repository, read_json

MODEL_TYPES = ("bert", "roberta", "xlm-roberta")
MODULE_LIST = "modules.json"
"""The file in which sentence-transformers lists a model's steps: the transformer, its pooling, and any others."""
TRANSFORMER_CONFIG = "sentence_bert_config.json"
"""The file that says how sentence-transformers prepares a text."""
POSITIONS = "position_embd.weight"
EMBEDDINGS = {
    "embeddings.word_embeddings": "token_embd",
    "embeddings.position_embeddings": "position_embd",
    "embeddings.token_type_embeddings": "token_types",
    "embeddings.LayerNorm": "token_embd_norm",
}
HEAD = {"pooler.dense": "cls", "classifier": "cls.output", "classifier.dense": "cls", "classifier.out_proj": "cls.output"}
"""The modules that turn a reranker's first hidden state into its score, by BERT's names and by RoBERTa's."""
LAYER_MODULES = {
    **{f"attention.self.{part}": f"attn_{part[0]}" for part in ("query", "key", "value")},
    "attention.output.dense": "attn_output",
    "attention.output.LayerNorm": "attn_output_norm",
    "intermediate.dense": "ffn_up",
    "output.dense": "ffn_down",
    "output.LayerNorm": "layer_output_norm",
}
SIZES = {
    "vocab_size": "vocab_size",
    "embedding_length": "hidden_size",
    "feed_forward_length": "intermediate_size",
    "block_count": "num_hidden_layers",
    "attention.head_count": "num_attention_heads",
    "context_length": "max_position_embeddings",
}
"""The setting in config.json for each GGUF key."""
MAX_SIZE = 1 << 21
POOLINGS = {
    **{"mean": Pooling.MEAN, "cls": Pooling.CLS, "lasttoken": Pooling.LAST},
    **{"mean_tokens": Pooling.MEAN, "cls_token": Pooling.CLS},
}
"""sentence-transformers' names for the kinds of pooling, as a value and as the end of a flag."""
_LAYER = re.compile(r"encoder\.layer\.(\d{1,6})\.(.+)")


def is_reranker(settings: Mapping[str, Any]) -> bool:
    return "ForSequenceClassification" in str(settings.get("architectures"))


def encoder_shape(repository: Repository) -> EmbeddingShape:
    """Return the shape of a checkpoint's conversion, from its settings alone. Raises UnsupportedModel or InvalidWeights."""
    place, settings = str(repository), read_json(repository, CONFIG) or {}
    _require_plain(settings, place)
    pooling = Pooling.RANK if is_reranker(settings) else _pooling(repository)
    _, first_position = _hyperparameters(settings, place)
    context = settings["max_position_embeddings"] - first_position
    stated = (read_json(repository, TRANSFORMER_CONFIG) or {}).get("max_seq_length")
    stated = stated or (read_json(repository, "tokenizer_config.json") or {}).get("model_max_length")
    length = stated if type(stated) is int and 0 < stated < context else context
    return EmbeddingShape("bert", pooling, settings["hidden_size"], context, settings["num_hidden_layers"], False, length)


def convert_encoder(repository: Repository, open_file: Callable[[str], StoredFile], quantisation: str) -> ConvertedFile:
    """Return an encoder's checkpoint as a GGUF file in `quantisation`. Raises UnsupportedModel or InvalidWeights."""
    place, encoder = str(repository), encoder_shape(repository)
    values, first_position = _hyperparameters(read_json(repository, CONFIG) or {}, place)
    if (tokenizer := read_json(repository, "tokenizer.json")) is None:
        raise _unsupported(place, "a model without tokenizer.json")
    if (read_json(repository, TRANSFORMER_CONFIG) or {}).get("do_lower_case"):
        steps = [{"type": "Lowercase"}, *filter(None, [tokenizer.get("normalizer")])]
        tokenizer = {**tokenizer, "normalizer": {"type": "Sequence", "normalizers": steps}}
    values |= {"bert.pooling_type": encoder.pooling.value, MAX_SEQ_LENGTH: encoder.max_seq_length}
    values |= {"tokenizer.ggml.model": "none", TOKENIZER_JSON: json.dumps(tokenizer)}
    sources, shapes = dict[str, Source](), dict[str, TensorShape]()
    for stored_name, tensor in stored_tensors(repository, open_file).items():
        if (name := _tensor_name(stored_name, has_head=encoder.is_reranker)) is None:
            continue
        tensor.require_convertible(stored_name, ranks=(1, 2))
        stored = tensor.stored
        if name == POSITIONS and stored.shape[0] > first_position:
            skipped = stored.nbytes // stored.shape[0] * first_position
            shape = (stored.shape[0] - first_position, *stored.shape[1:])
            stored = replace(stored, shape=shape, start=stored.start + skipped, nbytes=stored.nbytes - skipped)
        is_exact = name in (POSITIONS, TOKEN_TYPES) or name.startswith("cls.")  # They are small, or llama.cpp needs F32.
        kind = F32 if is_exact else type_for(quantisation, stored.shape)
        sources[name], shapes[name] = Source.of(replace(tensor, stored=stored)), TensorShape(kind, stored.shape[::-1])
    return ConvertedFile(place, {key: encode(value) for key, value in values.items()}, shapes, sources)


def _require_plain(settings: Mapping[str, Any], place: str) -> None:
    if settings.get("model_type") not in MODEL_TYPES:
        raise _unsupported(place, f"the architecture {str(settings.get('model_type'))[:100]!r}")
    for key, usual in (("hidden_act", "gelu"), ("position_embedding_type", "absolute"), ("auto_map", None)):
        if settings.get(key, usual) != usual:
            raise _unsupported(place, f"a model with its own {key}")
    if is_reranker(settings) and not (isinstance(labels := settings.get("id2label"), dict) and len(labels) == 1):
        raise _unsupported(place, "a classifier with several labels")


def _hyperparameters(settings: Mapping[str, Any], place: str) -> tuple[dict[str, Value], int]:
    """Return the GGUF metadata, and the row of the position embedding that belongs to an input's first token."""
    try:
        first_position = 0 if settings["model_type"] == "bert" else settings.get("pad_token_id", 1) + 1
        sizes = {f"bert.{key}": settings[name] for key, name in SIZES.items()}
        sizes["bert.context_length"] -= first_position
        sizes["tokenizer.ggml.token_type_count"] = settings.get("type_vocab_size", 2)
        if first_position < 0 or not all(type(size) is int and 0 < size <= MAX_SIZE for size in sizes.values()):
            raise ValueError("a size is out of range")
        if not 0 < (epsilon := float(settings.get("layer_norm_eps", 1e-12))) < 1:
            raise ValueError("the epsilon is out of range")
    except (LookupError, TypeError, ValueError, OverflowError) as error:
        raise InvalidWeights(f"the {CONFIG} of {place} does not describe the model", how_to_repair(place)) from error
    fixed: dict[str, Value] = {"general.architecture": "bert", "bert.attention.causal": False}
    return {**fixed, "bert.attention.layer_norm_epsilon": epsilon, **sizes}, first_position


def _pooling(repository: Repository) -> Pooling:
    """Return the pooling that the model's modules state. Without such a list it is the mean, as in sentence-transformers."""
    if (path := repository.fetch(MODULE_LIST)) is None:
        return Pooling.MEAN
    place = str(repository)
    try:
        folders = {module["type"].rpartition(".")[2]: module["path"] for module in json.loads(path.read_bytes())}
        if others := folders.keys() - {"Transformer", "Pooling", "Normalize"}:
            raise _unsupported(place, f"a model with the module {min(others)[:100]!r}")
        settings = read_json(repository, f"{folders['Pooling']}/{CONFIG}") if re.fullmatch(r"\w+", folders["Pooling"]) else None
    except (OSError, ValueError, RecursionError, LookupError, TypeError, AttributeError) as error:
        raise InvalidWeights(f"{MODULE_LIST} of {place} cannot be read", how_to_repair(place)) from error
    if settings is None:
        raise InvalidWeights(f"{place} lacks the settings of its pooling", "download the whole model")
    flags = [key.removeprefix("pooling_mode_") for key, is_on in settings.items() if key.startswith("pooling_mode_") and is_on]
    mode = str(settings.get("pooling_mode") or "+".join(flags))
    if mode not in POOLINGS:
        raise _unsupported(place, f"the pooling {mode[:100]!r}")
    return POOLINGS[mode]


def _tensor_name(tensor: str, *, has_head: bool) -> str | None:
    """Return a tensor's name in GGUF, or None for one that the model does not use, such as the head of its pretraining."""
    module, _, kind = re.sub(r"^(bert|roberta)\.", "", tensor).rpartition(".")
    kind = {"gamma": "weight", "beta": "bias"}.get(kind, kind)
    if name := EMBEDDINGS.get(module) or (has_head and HEAD.get(module)):
        return f"{name}.{kind}"
    if (match := _LAYER.fullmatch(module)) and match[2] in LAYER_MODULES:
        return f"blk.{int(match[1])}.{LAYER_MODULES[match[2]]}.{kind}"
    return None


def _unsupported(place: str, what: str) -> UnsupportedModel:
    converted = f"only embedding and reranking models of the kinds {', '.join(MODEL_TYPES)} are"
    return UnsupportedModel(f"{place} cannot be used for embeddings: {what} is not converted, {converted}", "name a GGUF file")
