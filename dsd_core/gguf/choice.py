"""Which of many GGUF files is the model that was meant: repositories hold one model in several quantisations."""

import re
from collections.abc import Iterable
from pathlib import PurePosixPath

from dsd_core.errors import DsdError, ModelNotFound
from dsd_core.gguf.conversion.numbers import QUANTISATIONS
from dsd_core.gguf.weights import part_names
from dsd_core.model.nearest import advice

FAVOURITE = "Q4_K_M"
"""The quantisation that is taken where none is named, as in llama.cpp."""
BESIDE_MODELS = ("mmproj", "imatrix")
"""Parts of the names of files that only help a model, or that it was quantised with."""
_QUANTISATION = re.compile(r"(?:^|[-._])((?:UD-)?(?:I?Q|TQ)\d\w*|MXFP4\w*|NVFP4\w*|B?F16|FP16|F32)$", re.IGNORECASE)
_PART = re.compile(r"-\d{5}-of-\d{5}$")


def choose(files: Iterable[str], wanted: str, place: str) -> list[str]:
    """All parts of the file of the quantisation that is wanted; "" is the favourite, or the only one.

    Raises ModelNotFound, which says what there is.
    """
    models = models_among(files)
    if not models:
        raise ModelNotFound(f"{place} has no GGUF model in it; name another")
    fitting = [name for name in models if _is_named(name, wanted or FAVOURITE)]
    if not wanted and not fitting:
        fitting = models
    if len(fitting) == 1:
        return part_names_of(fitting[0])
    raise _unclear(models, wanted, place)


def to_convert(files: Iterable[str], wanted: str, place: str) -> str:
    """The quantisation that is made here of a checkpoint of safetensors, as no GGUF file has it; else "".

    Raises ModelNotFound where there is a checkpoint, and the quantisation is none that is made here.
    """
    names = list(files)
    models = models_among(names)
    if not wanted or not any(PurePosixPath(name).suffix == ".safetensors" for name in names if "/" not in name):
        return ""
    if wanted.upper() in QUANTISATIONS:
        return "" if any(_is_named(name, wanted) for name in models) else wanted.upper()
    if not models:
        *others, last = QUANTISATIONS
        made = f"its safetensors can be quantised to {', '.join(others)} or {last}"
        raise ModelNotFound(f"{place} has no {wanted[:100]}; {advice(wanted, QUANTISATIONS, made)}")
    return ""


def models_among(files: Iterable[str]) -> list[str]:
    """The first or only part of each model, without what merely lies beside models."""
    models = (
        name for name in files if name.lower().endswith(".gguf") and not any(what in name.lower() for what in BESIDE_MODELS)
    )
    return sorted({part_names_of(name)[0] for name in models if ".." not in name and not name.startswith("/")})


def part_names_of(name: str) -> list[str]:
    """As `part_names`, in its folder."""
    path = PurePosixPath(name)
    return [str(path.with_name(part)) for part in part_names(path.name)]


def quantisation(name: str) -> str:
    """What a file's name, or its folder's, says of how it is quantised; else the name."""
    stem = _PART.sub("", PurePosixPath(name).stem)
    match = _QUANTISATION.search(stem) or _QUANTISATION.search(PurePosixPath(name).parent.name)
    return match[1] if match else stem


def _is_named(name: str, wanted: str) -> bool:
    return wanted.lower() in (quantisation(name).lower(), _PART.sub("", PurePosixPath(name).stem).lower())


def _unclear(models: list[str], wanted: str, place: str) -> DsdError:
    known = sorted({quantisation(name) for name in models})
    there = ", ".join(known)
    if not wanted:
        return ModelNotFound(f"{place} has several models: {there}; add the one that you want, as in NAME:{known[0]}")
    return ModelNotFound(f"{place} has no {wanted[:100]}; {advice(wanted, known, f'there are: {there}')}")
