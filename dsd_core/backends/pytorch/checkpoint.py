"""Map the parameters of a span to the tensors of a safetensors checkpoint, and load them.

The lookup starts from the parameters, so a missing tensor is reported by name and no unneeded tensor is read. Checkpoints store
MoE experts separately, under either of two naming schemes, while the module expects one fused tensor.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import torch

from dsd_core.backends.pytorch.stored_model import StoredModel
from dsd_core.backends.pytorch.weight_file import WeightFile
from dsd_core.errors import InvalidWeights
from dsd_core.hub.checksums import require_intact
from dsd_core.hub.file_stamp import require_unchanged

Progress = Callable[[int, int], None]
"""A progress callback, called with the bytes loaded so far and the total bytes to load."""

PREFIXES = ("model.", "", "gpt_neox.", "language_model.model.", "model.language_model.")
"""Prefixes of the base model's tensor names in checkpoints. The long ones belong to multimodal models."""

EXPERTS = {
    "mlp.experts.gate_up_proj": (
        ("mlp.experts.{}.gate_proj.weight", "mlp.experts.{}.up_proj.weight"),
        ("block_sparse_moe.experts.{}.w1.weight", "block_sparse_moe.experts.{}.w3.weight"),
    ),
    "mlp.experts.down_proj": (
        ("mlp.experts.{}.down_proj.weight",),
        ("block_sparse_moe.experts.{}.w2.weight",),
    ),
}
"""For each fused MoE parameter, the alternative names of the per-expert tensors that are stacked into it by rows."""

OTHER_SPELLINGS = {"mlp.gate.weight": "block_sparse_moe.gate.weight"}


@dataclass(frozen=True, slots=True)
class Piece:
    """A checkpoint's tensor and the contiguous part of a parameter that it fills."""

    name: str
    into: torch.Tensor


class Checkpoint:
    """Resolves parameter names to the tensors of a safetensors checkpoint, and reads those tensors."""

    def __init__(self, source: StoredModel, embedding: str) -> None:
        self._source = source
        self._prefix = _find_prefix(source.tensors, embedding)

    def __contains__(self, name: str) -> bool:
        return name in self._source.tensors

    def base_name(self, name: str) -> str:
        """Return the checkpoint's name for a parameter of the base model."""
        return self._prefix + name

    def head_name(self, spellings: Iterable[str]) -> str | None:
        """Return the name of the LM head's tensor, or None if the checkpoint has no separate one."""
        outer = self._prefix.removesuffix("model.")
        names = (prefix + name for name in spellings for prefix in ("", outer, self._prefix))
        return next((name for name in names if name in self), None)

    def pieces(self, name: str, parameter: torch.Tensor) -> list[Piece]:
        """Return the checkpoint tensors that fill a parameter. `name` numbers layers as the full model does."""
        whole = self.base_name(name)
        owner, fused = _split_fused(whole)
        if whole not in self and fused is not None:
            return list(self._expert_pieces(owner, fused, parameter))
        for ending, other in OTHER_SPELLINGS.items():
            if whole not in self and whole.endswith(ending):
                whole = whole.removesuffix(ending) + other
        return [Piece(whole, parameter)]

    def _expert_pieces(self, owner: str, fused: str, parameter: torch.Tensor) -> Iterator[Piece]:
        first, *others = EXPERTS[fused]
        names = next((names for names in others if owner + names[0].format(0) in self), first)
        for number, expert in enumerate(parameter):
            for name, rows in zip(names, expert.chunk(len(names)), strict=True):
                yield Piece(owner + name.format(number), rows)

    def read(self, pieces: list[Piece], progress: Progress | None = None) -> None:
        """Validate the names and shapes of `pieces`, then load them file by file. Raises InvalidWeights."""
        for piece in pieces:
            self._check(piece)
        total = sum(piece.into.nbytes for piece in pieces)
        loaded = 0
        for file, held in self._by_file(pieces).items():
            for piece in _read_file(self._path(file), held):
                loaded += piece.into.nbytes
                if progress is not None:
                    progress(loaded, total)
            if file in self._source.stamps:
                require_unchanged(self._source.repository.directory / file, self._source.stamps[file])

    def _check(self, piece: Piece) -> None:
        stored = self._source.tensors.get(piece.name)
        if stored is None:
            raise InvalidWeights(f"{self._source.repository} lacks the tensor {piece.name}", "download it again")
        if stored.shape != tuple(piece.into.shape):
            raise InvalidWeights(
                f"the tensor {piece.name} of {self._source.repository} has the shape {list(stored.shape)}, but its "
                f"config asks for {list(piece.into.shape)}",
                "download it again",
            )

    def _by_file(self, pieces: list[Piece]) -> Mapping[str, list[Piece]]:
        by_file: dict[str, list[Piece]] = defaultdict(list)
        for piece in pieces:
            by_file[self._source.files[piece.name]].append(piece)
        return by_file

    def _path(self, file: str) -> Path:
        path = self._source.repository.fetch(file)
        if path is None:
            raise InvalidWeights(f"{self._source.repository} lacks {file}, which its index names", "download it again")
        if (checksum := self._source.repository.checksum(file)) is not None:
            require_intact(path, checksum)
        return path


def _read_file(path: Path, pieces: list[Piece]) -> Iterator[Piece]:
    """Load tensors from one safetensors file, yielding each piece once it has been read."""
    with WeightFile(path) as weights:
        for piece in pieces:
            weights.read(piece.name, piece.into)
            yield piece


def _find_prefix(names: Mapping[str, object], embedding: str) -> str:
    """Detect the prefix of the base model's tensor names from the embedding, which every checkpoint has."""
    for prefix in PREFIXES:
        if f"{prefix}{embedding}.weight" in names:
            return prefix
    raise InvalidWeights(f"the checkpoint has no tensor {PREFIXES[0]}{embedding}.weight", "download the model again")


def _split_fused(name: str) -> tuple[str, str | None]:
    """Split a fused expert tensor's name into its layer prefix and its key in EXPERTS. Other names give (name, None)."""
    for fused in EXPERTS:
        if name.endswith(fused):
            return name.removesuffix(fused), fused
    return name, None
