"""Reads the files of a safetensors checkpoint that change its output, in the same way for PyTorch and for the conversion."""

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from dsd_core.errors import ModelNotFound, UnsupportedModel
from dsd_engine.weights.hub.repository import CONFIG, INDEX, SINGLE_FILE, Repository, read_json, text_of

log = logging.getLogger(__name__)

ADAPTER_CONFIG, TOKENIZER_CONFIG = "adapter_config.json", "tokenizer_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
TEMPLATE_FILES = {"default": "chat_template.jinja", "tool_use": "additional_chat_templates/tool_use.jinja"}
"""The files of the two templates between which transformers and llama.cpp choose by themselves."""
PROCESSOR_TEMPLATE = "chat_template.json"
TOKENIZER_FILES = (
    TOKENIZER_CONFIG,
    "tokenizer.json",
    "tokenizer.model",
    "vocab.json",
    "merges.txt",
    "added_tokens.json",
    "special_tokens_map.json",
    *TEMPLATE_FILES.values(),
    "generation_config.json",
)
"""All files that a tokenizer may need, plus the sampling defaults. A repository usually has only some of them."""
MERGE_ADAPTER = "merge it with PEFT's merge_and_unload(), and name the saved result"


def read_config(repository: Repository) -> dict[str, Any]:
    """Return a checkpoint's config.json. Raises UnsupportedModel if its weights alone are not the model, or are quantised."""
    _refuse_adapter(repository)
    settings = read_json(repository, CONFIG)
    if settings is None:
        raise ModelNotFound(f"{repository} has no {CONFIG}", "name the directory or repository of a model")
    if kind := _quantisation(settings):
        raise UnsupportedModel(
            f"{repository} is in {kind}, and such quantized weights are not supported",
            "name a GGUF file of the model, or its original checkpoint in bf16, fp16 or fp32",
        )
    if (named := settings.get("transformers_weights")) not in (None, SINGLE_FILE, INDEX):
        raise UnsupportedModel(f"{repository} sets transformers_weights to {named!r:.100}", f"rename that to {SINGLE_FILE}")
    if settings.get("auto_map"):
        _warn_of_remote_code(str(repository))
    return settings


def is_adapter(repository: Repository) -> bool:
    """Return whether a repository has an adapter's configuration, and no model's weights beside it."""
    has_model = any(file.startswith("model") and file.endswith(".safetensors") for file in repository.files)
    return ADAPTER_CONFIG in repository.files and not has_model


def _refuse_adapter(repository: Repository) -> None:
    """Raise UnsupportedModel for an adapter where a whole model is expected. Weights beside one may or may not be merged.

    A merged model often keeps the adapter's configuration, which changes nothing without its weights.
    """
    if is_adapter(repository):
        raise UnsupportedModel(f"{repository} is an adapter, and not a whole model", MERGE_ADAPTER)
    if ADAPTER_CONFIG in repository.files and any(file.startswith("adapter_model.") for file in repository.files):
        remedy = f"if its weights are merged already, name a copy without {ADAPTER_CONFIG}"
        raise UnsupportedModel(f"{repository} has both a model and an adapter", MERGE_ADAPTER, remedy)


def _quantisation(settings: Mapping[str, Any]) -> str:
    """Name the format of quantised weights, or return "". MLX has a key of its own, which newer files repeat."""
    text = settings.get("text_config")
    for part in (settings, text if isinstance(text, dict) else {}):
        stated = part.get("quantization_config")
        if isinstance(stated, dict) and stated.get("quant_method"):
            return f"the format {stated['quant_method']!r:.40}"
        if part.get("quantization") or stated:
            return "MLX's format" if part.get("quantization") else "the format of its quantization_config"
    return ""


@lru_cache(maxsize=16)
def _warn_of_remote_code(place: str) -> None:
    """Warn once per process, although a model is opened many times."""
    log.warning("%s brings its own code (auto_map), which DSD never runs; the standard code for its model_type does", place)


def missing_tokenizer(place: object) -> ModelNotFound:
    """Return the error for a checkpoint that was copied or saved without its vocabulary."""
    remedy = "copy tokenizer.json and tokenizer_config.json from the original model"
    return ModelNotFound(f"{place} has no usable tokenizer, since the file with its vocabulary is missing", remedy)


def read_generation_config(repository: Repository) -> dict[str, Any]:
    """Return generation_config.json. As in transformers, config.json stands in for it, or for its end tokens."""
    config, stated = read_json(repository, CONFIG) or {}, read_json(repository, "generation_config.json")
    if stated is None:
        return config
    return stated if stated.get("eos_token_id") is not None else stated | {"eos_token_id": config.get("eos_token_id")}


def has_optional(repository: Repository, file: str) -> bool:
    """Fetch a file that earlier releases did not store, and return whether it is here. Their models must start offline."""
    try:
        return repository.fetch(file) is not None
    except ModelNotFound as error:
        log.warning("%s is left out, which may change the answers: %s", file, error)
        return False


def read_templates(repository: Repository, *, has_processor: bool = False) -> dict[str, str]:
    """Return the chat templates by their names in TEMPLATE_FILES. Raises InvalidWeights for one that is not JSON or text.

    A .jinja file precedes the JSON files, of which the processor's comes first only in a model that `has_processor`.
    """
    stored = None
    for file in (PROCESSOR_TEMPLATE, TOKENIZER_CONFIG) if has_processor else (TOKENIZER_CONFIG, PROCESSOR_TEMPLATE):
        if not stored and (file == TOKENIZER_CONFIG or has_processor or has_optional(repository, file)):
            stored = (read_json(repository, file) or {}).get("chat_template")
        if TEMPLATE_FILES["default"] in repository.files:  # The second file would be fetched for nothing.
            break
    if isinstance(stored, list):
        stored = {str(each.get("name")): each.get("template") for each in stored if isinstance(each, dict)}
    templates: dict[str, Any] = stored if isinstance(stored, dict) else {"default": stored}
    for name, file in TEMPLATE_FILES.items():
        if (name == "default" or has_optional(repository, file)) and (path := repository.fetch(file)):
            templates[name] = text_of(repository, file, path)
    return {name: templates[name] for name in TEMPLATE_FILES if templates.get(name) and isinstance(templates[name], str)}
