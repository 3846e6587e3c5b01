"""Select a GGUF file by quantisation or name, since a repository often holds one model in several quantisations."""

import re
import sys
from collections.abc import Iterable
from pathlib import PurePosixPath

from dsd_core.errors import DsdError, ModelNotFound
from dsd_core.system.shell import quote
from dsd_engine.weights.gguf.conversion.numbers import QUANTISATIONS
from dsd_engine.weights.gguf.weights import part_names
from dsd_engine.weights.hub.checkpoint_files import ADAPTER_CONFIG
from dsd_engine.weights.hub.suggestions import suggest_name

DEFAULT_QUANTISATION = "Q4_K_M"
"""The quantisation used when the user names none, as in llama.cpp."""
AUXILIARY_FILE_WORDS = ("mmproj", "imatrix")
"""Words in the file names of vision projectors and importance matrices. A full model may be named "imatrix" too."""
DRAFT_HEADS = ("mtp", "dflash", "eagle3", "dspark")
"""First words of the names of draft heads. Elsewhere in a name they may belong to a full model."""
_QUANTISATION = re.compile(
    r"(?:^|[-._])((?:UD-)?(?:I?Q|TQ)\d\w*|MXFP4\w*|NVFP4\w*|FP?8(?:_E4M3)?|B?F16|FP16|F32)(?=$|[-.])", re.IGNORECASE
)
_PART = re.compile(r"-\d{5}-of-\d{5}$")
_RAW_PART = re.compile(r"(?<=\.gguf)(\.part(\d{1,3})(of\d{1,3})?|-split-[a-z]{1,2})$", re.IGNORECASE)
"""The ending of a file's byte ranges, as uploaded before GGUF had split files of its own."""


class NoSuchConversion(ModelNotFound):
    """A safetensors checkpoint was named with a quantisation that the converter does not make."""

    code = ModelNotFound.code


def choose(files: Iterable[str], wanted: str, place: str) -> list[str]:
    """Return all parts of the GGUF file with the `wanted` quantisation; "" selects the default, or the only model.

    Raises ModelNotFound with the available choices if no model matches, or several do.
    """
    files = list(files)
    models = models_among(files)
    if not (fitting := matching(models, wanted)):
        refuse_raw_parts(files, wanted, place)
    if not models:
        raise ModelNotFound(f"{place} has no GGUF model in it", "name another")
    if len(fitting) == 1:
        return part_names_of(fitting[0])
    if fitting:
        raise _ambiguous(fitting, place)
    known = sorted({quantisation(name) for name in _without_draft_heads(models)})
    raise ModelNotFound(f"{place} has no {wanted[:100]}", f"{suggest_name(wanted, known, 'there are: ' + ', '.join(known))}")


def is_raw_part(name: str) -> bool:
    return _RAW_PART.search(name) is not None


def refuse_raw_parts(files: Iterable[str], wanted: str, place: str) -> None:
    """Raise ModelNotFound, with the command that joins them, if the `wanted` model is there as raw parts."""
    wholes = {name: _RAW_PART.sub("", name) for name in files if is_raw_part(name)}
    for whole in matching(wholes.values(), _RAW_PART.sub("", wanted)):
        parts = sorted((name for name in wholes if wholes[name] == whole), key=lambda name: (len(name), name))
        if (stated := re.search(r"of(\d+)$", parts[0])) and len(parts) < int(stated[1]):
            raise ModelNotFound(f"{place} has only {len(parts)} of the {stated[1]} parts of {whole}", "get all, and join them")
        *sources, target = (quote(PurePosixPath(name).name) for name in (*parts, whole))
        join = f"cmd /c copy /b {' + '.join(sources)}" if sys.platform == "win32" else f"cat {' '.join(sources)} >"
        advice = f"join them in the folder where you download them with `{join} {target}`, and name that file"
        raise ModelNotFound(f"{place} has {whole} only in parts that llama.cpp cannot read", advice)


def matching(files: Iterable[str], wanted: str) -> list[str]:
    """Return the first part of each model that fits `wanted` best: a quantisation, a file name, or "" for the default."""
    models = models_among(files)
    full_models = _without_draft_heads(models)
    tag = (wanted or DEFAULT_QUANTISATION).lower()
    fitting = (
        [name for name in models if tag in (name.lower(), _stem(name).lower())]
        or [name for name in full_models if quantisation(name).lower() == tag]
        or [name for name in full_models if quantisation(name).lower() == f"ud-{tag}"]
        or ([] if wanted else full_models)
    )
    plain = [name for name in fitting if {*DRAFT_HEADS, *AUXILIARY_FILE_WORDS}.isdisjoint(re.split(r"[-._/]", name.lower()))]
    fitting = plain or fitting
    # A model that is there both whole and split counts once.
    whole = {(_stem(name), quantisation(name)) for name in fitting if part_names_of(name) == [name]}
    return [name for name in fitting if part_names_of(name) == [name] or (_stem(name), quantisation(name)) not in whole]


def to_convert(files: Iterable[str], wanted: str, place: str) -> str:
    """Return the quantisation to convert a safetensors checkpoint to, or "" if no conversion applies.

    An existing GGUF file takes precedence. Raises ModelNotFound if there is only a checkpoint and the converter does not
    support `wanted`.
    """
    names = list(files)
    models = models_among(names)
    if not wanted or not any(name.endswith((".safetensors", ADAPTER_CONFIG)) for name in names if "/" not in name):
        return ""
    if wanted.upper() in QUANTISATIONS:
        return "" if matching(models, wanted) else wanted.upper()
    if not models:
        *others, last = QUANTISATIONS
        made = f"its safetensors can be quantised to {', '.join(others)} or {last}"
        raise NoSuchConversion(f"{place} has no {wanted[:100]}", suggest_name(wanted, QUANTISATIONS, made))
    return ""


def models_among(files: Iterable[str]) -> list[str]:
    """Return the first or only part of each GGUF model, skipping auxiliary files such as vision projectors."""
    return sorted({part_names_of(name)[0] for name in files if _is_model(name)})


def part_names_of(name: str) -> list[str]:
    """Return the paths of all parts of a possibly split GGUF file, given the path of any part."""
    path = PurePosixPath(name)
    return [str(path.with_name(part)) for part in part_names(path.name)]


def quantisation(name: str) -> str:
    """Return the quantisation in the name of a file or its folder, falling back to the file's stem."""
    found: list[str] = _QUANTISATION.findall(_stem(name)) or _QUANTISATION.findall(PurePosixPath(name).parent.name)
    return found[-1] if found else _stem(name)


def names_quantisation(name: str) -> bool:
    """Return whether the name of a file or folder contains a quantisation."""
    return _QUANTISATION.search(name) is not None


def _is_model(name: str) -> bool:
    path = PurePosixPath(name.lower())
    if path.suffix != ".gguf" or ".." in name or path.is_absolute():
        return False
    is_macos_metadata = path.name.startswith("._")
    is_importance_matrix = "imatrix" in path.name and not names_quantisation(path.name)
    return not (is_macos_metadata or is_importance_matrix or "mmproj" in name.lower())


def _without_draft_heads(models: list[str]) -> list[str]:
    """Filter out draft heads, unless every file is named like one: then that is just the model's name."""
    return [name for name in models if _stem(name).lower().partition("-")[0] not in DRAFT_HEADS] or models


def _stem(name: str) -> str:
    return _PART.sub("", PurePosixPath(name).stem)


def _ambiguous(models: list[str], place: str) -> DsdError:
    """List the models by the shortest kind of name that tells them apart."""
    spellings = (set(map(quantisation, models)), set(map(_stem, models)), set(models))
    names = sorted(next(each for each in spellings if len(each) == len(models)))
    return ModelNotFound(f"{place} has several models: {', '.join(names)}", f"add the one that you want, as in NAME:{names[0]}")
