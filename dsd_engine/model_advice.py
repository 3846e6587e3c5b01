"""Advises another format for a safetensors checkpoint that is refused. It is opened before it is advised."""

import re
from collections.abc import Callable
from contextlib import suppress

from dsd_core.errors import DsdError, ErrorText, ModelNotFound, UnsupportedModel, UsageError
from dsd_core.system.install_command import torch_install_command
from dsd_core.system.shell import command_line
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.torch_support import TorchMissing
from dsd_engine.weights import toy_model
from dsd_engine.weights.gguf.choice import NoSuchConversion
from dsd_engine.weights.hub.catalogue import CATALOGUE
from dsd_engine.weights.hub.checkpoint_files import MERGE_ADAPTER

CONVERSION = "Q8_0"
LISTED = "choose a model that `dsd models` lists"
_NOT_IN_CHECKPOINT_NAMES = re.compile(r"^meta-|(-instruct|-it|-mtp|-\d{4})?(-gguf)?$")
"""The parts of a catalogue repository's name that the names of the same model's checkpoints may lack."""


def advise_for_pytorch(refusal: UnsupportedModel, checkpoint: str) -> None:
    """Give a refusal by the PyTorch backend the names that serve the checkpoint's model."""
    ways = _gguf_remedies(checkpoint)
    _set_remedies(refusal, [*ways, *ErrorText.of(refusal).remedies] if isinstance(refusal, TorchMissing) else ways)


def advise_for_conversion(refusal: DsdError, checkpoint: str, open_on_pytorch: Callable[[str], object]) -> None:
    """Do the same for a refusal of CHECKPOINT:QUANTISATION. One that is about a GGUF file stays as it is."""
    if isinstance(refusal, NoSuchConversion) and _converts(checkpoint):
        return  # It names the quantisations that there are.
    ways, unquantised = _catalogue_remedies(checkpoint), _quoted(checkpoint)
    try:
        open_on_pytorch(checkpoint)
        ways.append(f"serve it unquantised, by naming {unquantised}")
    except TorchMissing:
        ways.append(f"install PyTorch with `{torch_install_command()}` and serve it unquantised, by naming {unquantised}")
    except ModelNotFound:
        return
    except DsdError:
        pass  # PyTorch refuses it too.
    if isinstance(refusal, NoSuchConversion):
        refusal.args = (ErrorText(f"{refusal.cause}, and cannot be quantised here", "name a GGUF file of it"),)
    _set_remedies(refusal, ways)


def needs_llama_cpp(flag: str, checkpoint: str) -> UsageError:
    """Return the error for an option that the PyTorch backend lacks."""
    return UsageError(f"{flag} needs llama.cpp", "leave it out", *(_gguf_remedies(checkpoint) or [LISTED]))


def _gguf_remedies(checkpoint: str) -> list[str]:
    """Return the ways to serve a checkpoint's model on llama.cpp, if there are any. This may ask the hub for headers."""
    quantised = f"quantise it on loading, by naming {_quoted(f'{checkpoint}:{CONVERSION}')}"
    return [*_catalogue_remedies(checkpoint), *([quantised] if _converts(checkpoint) else [])]


def catalogue_name(checkpoint: str) -> str:
    """Return the short name of the catalogue's model that a checkpoint's id or path names, or "".

    Publishers add words to the model's name, as in Qwen3-8B-AWQ, so it only has to occur in there.
    """
    for name, entry in CATALOGUE.items():
        title = _NOT_IN_CHECKPOINT_NAMES.sub("", entry.hub_name.partition(":")[0].rpartition("/")[2].lower())
        if re.search(rf"(?<![a-z0-9.]){re.escape(title)}(?![a-z0-9]|\.\d)", checkpoint.lower()):
            return name
    return ""


def _catalogue_remedies(checkpoint: str) -> list[str]:
    name = catalogue_name(checkpoint)
    return [f"serve the catalogue's GGUF model {_quoted(name)}"] if name else []


def _converts(checkpoint: str) -> bool:
    with suppress(DsdError):
        return checkpoint in toy_model.DIRECTORIES or find(f"{checkpoint}:{CONVERSION}") is not None
    return False


def _quoted(model: str) -> str:
    """Return a model's name as it is typed. No command is named, since `dsd up`, `dsd use` and `dsd-node` all take it."""
    return f"`{command_line([model])}`"


def _set_remedies(refusal: DsdError, ways: list[str]) -> None:
    text = ErrorText.of(refusal)
    if MERGE_ADAPTER not in text.remedies:  # Any other model would lack what the adapter has learned.
        refusal.args = (ErrorText(text.cause, *(ways or [*text.remedies, LISTED])),)
