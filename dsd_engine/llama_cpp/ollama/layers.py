"""Opens an Ollama model with the layers beside its weights. Each that changes answers is applied, or named as left out."""

import json
import logging
import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from typing import Any

import numpy as np

from dsd_core.errors import DsdError, UnsupportedModel
from dsd_engine.llama_cpp.model import END_TOKENS, GgufModel
from dsd_engine.llama_cpp.ollama.dialects import refuse_dialect, refuse_projector_dialect
from dsd_engine.llama_cpp.ollama.go_template import to_jinja
from dsd_engine.llama_cpp.tokenizer.vocabulary import PRE_TOKENIZER, SAMPLING, TEMPLATE, TOOL_TEMPLATE
from dsd_engine.weights.gguf.format import Value, decode, encode, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.projector_file import require_projector_of
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.ollama import Manifest

log = logging.getLogger(__name__)

KNOWN_LAYERS = ("model", "projector", "template", "prompt", "system", "messages", "params", "license", "draft", "manifest")
"""The kinds of layer that are applied here, or that change no answer."""
OLLAMA_SAMPLING = {"temperature": 0.8, "top_k": 40, "top_p": 0.9}
"""Ollama's values for the parameters that a model leaves out."""
RUNTIME_PARAMETERS = ("num_ctx", "num_batch", "num_gpu", "num_thread", "num_keep", "main_gpu", "use_mmap", "draft_num_predict")
NEUTRAL_PARAMETERS = {"repeat_penalty": 1, "presence_penalty": 0, "frequency_penalty": 0, "typical_p": 1, "num_predict": -1}
"""The values that switch a parameter off. Ollama's penalties cover the last 64 tokens, which a model's defaults cannot."""
LLAMA3_END, LLAMA3_END_ID = "<|eot_id|>", 128_009
"""The token by which Llama 3 is known. Ollama's early files do not name its pre-tokenizer."""


def open_ollama(name: str, manifest: Manifest) -> GgufModel:
    """Return the model of a manifest that has weights. Raises UnsupportedModel or InvalidWeights."""
    if "adapter" in manifest.layers:
        advice = "merge them with llama.cpp's llama-export-lora, and name that file"
        raise UnsupportedModel(f"{name} is a base model with a LoRA adapter, which DSD cannot apply", advice)
    files = [LocalFile.open(path) for path in manifest.layers["model"]]
    weights = Weights.of(files if len(files) > 1 and read_header(files[0]).value("split.count") else files[:1])
    refuse_dialect(name, weights)
    model, overrides = GgufModel.of(name, weights), dict[str, Value]()
    left_out = (
        *_apply_template(manifest, weights, overrides),
        *_apply_preamble(manifest, weights, overrides),
        *_apply_parameters(manifest, weights, overrides),
        *_check_projector(manifest, model),
        *(f"its {kind[:40]!r} layer" for kind in manifest.layers if not kind.startswith(KNOWN_LAYERS)),
    )
    may_be_llama3 = model.shape.vocab_size > LLAMA3_END_ID and weights.header.value(PRE_TOKENIZER) in (None, "", "default")
    if may_be_llama3 and _token_ids(weights).get(LLAMA3_END) == LLAMA3_END_ID:
        overrides[PRE_TOKENIZER] = "llama-bpe"
    _report(name, left_out)
    return replace(model, overrides={key: encode(value) for key, value in overrides.items()}, left_out=left_out)


@lru_cache(maxsize=64)
def _report(name: str, left_out: tuple[str, ...]) -> None:
    """Warn once per process, although a model is opened many times."""
    if left_out:
        log.warning("%s may answer otherwise than in Ollama, since this is left out: %s", name, "; ".join(left_out))


def _apply_template(manifest: Manifest, weights: Weights, overrides: dict[str, Value]) -> Iterator[str]:
    """Translate the manifest's template if the file has none. The file's own also describes tools and reasoning."""
    has_own = bool(weights.header.value(TEMPLATE))
    instead = "the file's own template is used" if has_own else "a chat is a plain transcript"
    template = manifest.text("template") or manifest.text("prompt")
    if manifest.renderer:
        yield f"Ollama's built-in chat format {manifest.renderer[:40]!r}, so {instead}"
    elif template and has_own:
        yield f"its Go template, so {instead}"
    elif template:
        try:
            overrides[TEMPLATE] = _checked(to_jinja(template))
        except ValueError as error:
            yield f"its Go template, because {error}, so {instead}"


def _apply_preamble(manifest: Manifest, weights: Weights, overrides: dict[str, Value]) -> Iterator[str]:
    """Make the templates begin a chat with the default system prompt, unless it has its own, and with the example messages."""
    system, examples = manifest.text("system"), manifest.json("messages")
    examples = [
        {"role": each["role"], "content": each["content"]}
        for each in (examples if isinstance(examples, list) else [])
        if isinstance(each, dict) and isinstance(each.get("role"), str) and isinstance(each.get("content"), str)
    ]
    if not (system or examples):
        return
    templates = {key: overrides.get(key) or weights.header.value(key) for key in (TEMPLATE, TOOL_TEMPLATE)}
    if not templates[TEMPLATE]:
        yield "its system prompt and example messages, since it has no chat template"
        return
    for key, template in templates.items():
        if isinstance(template, str):
            overrides[key] = _preamble(template, system, examples) + template


def _preamble(template: str, system: str, examples: list[dict[str, str]]) -> str:
    """Return the Jinja that extends `messages` before `template` reads them."""
    quoted, shots = json.dumps(system, ensure_ascii=False), json.dumps(examples, ensure_ascii=False)
    jinja = "{%- set own_system = messages[:1] if messages[0]['role'] == 'system' else [] %}"
    jinja += f"{{%- set messages = own_system + {shots} + messages[own_system | length :] %}}"
    if not system:
        return jinja
    if _takes_system(template):
        begun = f"[{{'role': 'system', 'content': {quoted}}}] + messages"
    else:
        begun = f"[{{'role': 'user', 'content': {quoted} + '\\n\\n' + messages[0]['content']}}] + messages[1:]"
    return f"{jinja}{{%- if not own_system %}}{{%- set messages = {begun} %}}{{%- endif %}}"


def _takes_system(template: str) -> bool:
    with suppress(DsdError):
        return "probe-system" in _probe(template)
    return False


def _checked(template: str) -> str:
    """Return a translated template. Raises ValueError unless it renders a question."""
    with suppress(DsdError):
        if "probe-user" in _probe(template):
            return template
    raise ValueError("it does not render a question")


def _probe(template: str) -> str:
    from dsd_engine.chat.sandbox import render  # Most models need no Jinja to be opened.

    messages = [{"role": role, "content": f"probe-{role}"} for role in ("system", "user")]
    return render(template, messages, add_generation_prompt=True, bos_token="", eos_token="")


def _apply_parameters(manifest: Manifest, weights: Weights, overrides: dict[str, Value]) -> Iterator[str]:
    """Apply the sampling parameters, and the stop strings that are single tokens."""
    stated = manifest.json("params")
    if not isinstance(stated, dict):
        if "params" in manifest.layers:
            yield "its parameters, which are damaged"
        return
    sampling = {name: value for name, value in stated.items() if name in SAMPLING and _is_float32(value)}
    defaults = {name: value for name, value in OLLAMA_SAMPLING.items() if SAMPLING[name] not in weights.header.places}
    overrides |= {SAMPLING[name]: float(value) for name, value in (defaults | sampling if sampling else {}).items()}
    stops = stated.get("stop") or []
    stops = [str(stop) for stop in stops] if isinstance(stops, list) else [str(stops)]
    ids = _token_ids(weights) if stops else {}
    # A word such as "User" may be a token too, but in running text it is mostly part of another one.
    ends = {stop: ids[stop] for stop in stops if stop in ids and stop.startswith(("<", "["))}
    if ends:
        overrides[END_TOKENS] = np.array(sorted(ends.values()), np.int32)
    if others := [repr(stop[:40]) for stop in stops if stop not in ends]:
        yield f"its stop strings {', '.join(others[:8])}, which a request can send"
    for name, value in stated.items():
        if name not in (*sampling, "stop", *RUNTIME_PARAMETERS) and value != NEUTRAL_PARAMETERS.get(name):
            yield f"its parameter {name[:40]!r} of {value!r:.40}"


def _is_float32(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) < 2**31 and math.isfinite(value)


def _token_ids(weights: Weights) -> dict[str, int]:
    place = weights.header.places.get("tokenizer.ggml.tokens")
    tokens = decode(weights.file.read(place.start, len(place))) if place else None
    return {token: number for number, token in enumerate(tokens)} if isinstance(tokens, list) else {}


def _check_projector(manifest: Manifest, model: GgufModel) -> Iterator[str]:
    try:
        if manifest.projector is not None:
            projector = Weights.of([LocalFile.open(manifest.projector)])
            require_projector_of(model.cutter.model, projector)
            refuse_projector_dialect(projector)
    except DsdError as error:
        yield f"its projector, because {error.cause}"
