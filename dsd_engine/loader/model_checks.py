"""The checks of a model that need llama.cpp's processes: the dry run, and the probes of its chat format.

They take seconds, and no machine's memory matters to them. So the result for a GGUF model that passes is kept on the disk.
"""

import hashlib
import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from dsd_core.errors import DsdError
from dsd_core.release import RELEASE
from dsd_core.system import atomic_file
from dsd_engine.chat.generation_settings import sampling_defaults
from dsd_engine.chat.support import FormatSupport, chat_support, tool_support
from dsd_engine.chat.template import template_source
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.trials.dry_run import require_loadable
from dsd_engine.model.interface import Model, Runtime
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.disk import stored_models
from dsd_engine.weights.gguf.conversion.file import ConvertedFile
from dsd_engine.weights.hub.file_stamp import file_stamp


@dataclass(frozen=True, slots=True)
class ModelChecks:
    """Says what clients will make of a model's chat and tool formats, and gives its default sampling."""

    chat: FormatSupport
    tools: FormatSupport
    sampling: str


def check_model(model: Model, runtime: Runtime, options: MemoryOptions) -> ModelChecks:
    """Return the stored checks, or else make them. Raises UnsupportedModel or InvalidWeights if the model does not load."""
    if not (isinstance(model, GgufModel) and isinstance(runtime, GgufRuntime)):
        return _probe_formats(model)
    path = _path_of(model, runtime.build, options)
    with suppress(OSError, ValueError, KeyError, TypeError):
        stored = json.loads(path.read_bytes())
        return ModelChecks(FormatSupport(**stored["chat"]), FormatSupport(**stored["tools"]), stored["sampling"])
    has_loaded = require_loadable(model, options, even_if_small=True)
    checks = _probe_formats(model)
    if has_loaded and checks.chat.understood is not False:  # A failure may pass, as when the disk is full.
        with suppress(OSError):
            atomic_file.replace(path, json.dumps(asdict(checks)).encode())
    return checks


def _probe_formats(model: Model) -> ModelChecks:
    try:
        tokenizer = model.tokenizer()
        defaults = sampling_defaults(model.generation_settings(), model.architecture, template_source(tokenizer))
        return ModelChecks(chat_support(tokenizer), tool_support(tokenizer), str(defaults))
    except DsdError as error:  # Its layers can still be planned.
        return ModelChecks(FormatSupport(False, str(error)), FormatSupport(False, "they need a chat format"), "unknown")


def _path_of(model: GgufModel, build: str, options: MemoryOptions) -> Path:
    """Name the file by a hash of all that the checks depend on. Two builds may share a name, so their files count too."""
    first = model.weights.file
    inputs = {
        "release": RELEASE,
        "build": build,
        "libraries": [file_stamp(path) for path in library.candidates()],
        "files": [file.identity for file in model.weights.files],
        "generation": first.generation if isinstance(first, ConvertedFile) else {},
        "overrides": {key: value.hex() for key, value in model.overrides.items()},
        "settings": str(model.shape.settings),
        "is_from_peers": model.is_from_peers,
        "kv_cache": [options.kv_cache_type, options.rotates_kv],
    }
    return stored_models.root() / "checks" / hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()
