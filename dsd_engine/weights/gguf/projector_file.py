"""Recognises a model's projector among GGUF files, and derives the limits of its images from the metadata."""

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import PurePosixPath

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.gguf.choice import DRAFT_HEADS, models_among, quantisation
from dsd_engine.weights.gguf.format import Header
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.weights import Weights

PREFERENCE = ("F32", "BF16", "F16", "Q8_0")
"""A projector's quantisations, the best choice last. Q8_0 is half the download of F16, and faster on a CPU."""
TYPE_PREFIXES = {"gemma3": "gemma3", "gemma4": "gemma4", "lfm2": "lfm2", "qwen2vl": "qwen", "qwen3vl": "qwen", "qwen35": "qwen"}
"""How the type of a projector must start, by the text model's architecture. Two families may have one hidden size."""
FAMILY_MAX_TOKENS = {"gemma4v": 280, "gemma4uv": 280, "lfm2": 256}
"""The most rows of one tile, by projector type. Gemma 4's must fit one pass, and LFM2-VL was trained on no more."""
LOW_MAX_TOKENS, LOW_MIN_TOKENS = 256, 8
"""Below the first, a limit may contradict a family's own minimum, which is then lowered to the second."""
LONGEST_EDGE = "clip.vision.preproc_image_size"
"""The size in pixels to which SmolVLM scales every image before it is cut into tiles."""


def projector_for(model: str, files: Iterable[str]) -> str | None:
    """Choose the `mmproj` file for the file `model` among the files of a directory or repository.

    It must bear the model's name, unless no other model is there.
    """
    names = list(files)
    projectors = [name for name in names if _is_projector(name)]
    named = [name for name in projectors if _title(name) == _title(model)]
    titles = {_title(name) for name in models_among([*names, model])}
    is_alone = sum(title.partition("-")[0] not in DRAFT_HEADS for title in titles) <= 1
    return best_projector(named or (projectors if is_alone else []))


def best_projector(files: Iterable[str]) -> str | None:
    """Return the `mmproj` file with the preferred quantisation, or None if there is none."""
    ranks = {name: rank for rank, name in enumerate(PREFERENCE)}
    projectors = sorted(filter(_is_projector, files))
    return max(projectors, key=lambda name: ranks.get(quantisation(name).upper(), -1), default=None)


def _is_projector(name: str) -> bool:
    path = PurePosixPath(name.lower())
    return "mmproj" in path.name and path.suffix == ".gguf" and not path.name.startswith("._") and ".." not in name


def _title(name: str) -> str:
    """Return the words of a file's name up to its quantisation, without "mmproj"."""
    stem = PurePosixPath(name).stem
    before, found, _ = stem.rpartition(quantisation(name))
    words = re.split(r"[-._]", (before if found and found != stem else stem).lower())
    return "-".join(word for word in words if word not in ("", "mmproj"))


def require_projector_of(model: Hyperparameters, projector: Weights) -> None:
    """Raise UnsupportedModel unless the header of `projector` describes a vision encoder for `model`."""
    header, advice = projector.header, "name this model's mmproj file with --mmproj"
    if header.value("general.architecture") != "clip" or header.value("clip.has_vision_encoder") is not True:
        raise UnsupportedModel(f"{projector.file} is not a projector for images", advice)
    width, expected = header.value("clip.vision.projection_dim"), model.number("embedding_length")
    # In files from before `general.type`, the width may be that of an unused projection. llama.cpp checks those.
    if header.value("general.type") == "mmproj" and width != expected:
        raise UnsupportedModel(f"{projector.file} is a projector for another model (width {width}, not {expected})", advice)
    if not _type_of(header).startswith(TYPE_PREFIXES.get(model.architecture.removesuffix("moe"), "")):
        raise UnsupportedModel(f"{projector.file} is a projector for another model ({_type_of(header)[:40]})", advice)


@dataclass(frozen=True, slots=True)
class TokenLimits:
    """The settings that keep a projector's images within a number of rows."""

    min_tokens: int
    """The fewest rows of a tile, or -1 for the family's own minimum."""
    max_tokens: int
    """The most rows of a tile, in families whose resolution follows the image, or -1."""
    longest_edge: int | None
    """The value that LONGEST_EDGE must be lowered to, if any. llama.cpp has no setting for it."""

    @classmethod
    def of(cls, header: Header, max_tokens: int) -> "TokenLimits":
        if _type_of(header) == "idefics3":  # With a limit, llama.cpp would scale its images otherwise than in training.
            return cls(-1, -1, _lowered_edge(header, max_tokens))
        per_tile = min(max_tokens, FAMILY_MAX_TOKENS.get(_type_of(header), max_tokens))
        return cls(LOW_MIN_TOKENS if per_tile < LOW_MAX_TOKENS else -1, per_tile, None)


def _lowered_edge(header: Header, max_tokens: int) -> int | None:
    """Return the longest edge at which a square image's tiles and its overview fit `max_tokens`, if the file's is longer."""
    keys = (LONGEST_EDGE, "clip.vision.image_size", "clip.vision.patch_size", "clip.vision.projector.scale_factor")
    numbers = [value for key in keys if type(value := header.value(key)) is int and value > 0]
    if len(numbers) < len(keys):
        return None
    edge, tile, patch, scale = numbers
    rows_per_tile = max(1, tile // (patch * scale)) ** 2
    fitting = tile * math.isqrt(max(1, max_tokens // rows_per_tile - 1))
    return fitting if fitting < edge else None


def _type_of(header: Header) -> str:
    return str(header.value("clip.projector_type") or header.value("clip.vision.projector_type") or "")
