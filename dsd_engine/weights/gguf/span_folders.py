"""Which files the tensors in a folder of spans come from, so that every span of a model finds them.

A folder's name ends with the hash of all its source files. With an MTP layer from another file that is not the model's own
hash, so the folder also has a file `base`: the model's hash, a space, and the prefix of that layer's tensor names. A folder
of tensors from peers has the file `origin`, with the hash that their model has on the hub.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dsd_core.system import atomic_file
from dsd_engine.weights.gguf.weights import Weights

HASH_DIGITS = 32
BASE_FILE, ORIGIN_FILE = "base", "origin"


@dataclass(frozen=True, slots=True)
class SpanFolder:
    path: Path
    source: str
    base: str
    """The hash of the model's own files. It equals `source` unless the folder has another file's MTP layer."""
    head_prefix: str = ""

    @classmethod
    def read(cls, path: Path) -> "SpanFolder":
        source = path.name[-HASH_DIGITS:]
        with suppress(OSError, ValueError):  # missing or damaged
            base, head_prefix = (path / BASE_FILE).read_text("ascii").removesuffix("\n").split(" ")
            if head_prefix.startswith("blk.") and head_prefix.endswith("."):
                return cls(path, source, base, head_prefix)
        return cls(path, source, source)

    @property
    def origin(self) -> str:
        """The hash of the hub's file of which the model is a peer's copy, or ""."""
        with suppress(OSError, ValueError):  # missing or damaged
            return (self.path / ORIGIN_FILE).read_text("ascii").removesuffix("\n")
        return ""

    def source_of(self, tensor: str) -> str:
        """Return the hash of the files that a tensor comes from, given its name in the full model."""
        return self.source if self.head_prefix and tensor.startswith(self.head_prefix) else self.base


def folders_of(weights: Weights, root: Path, prefix: str = "") -> Iterator[tuple[SpanFolder, frozenset[str]]]:
    """Yield the folders that begin with `prefix` and have spans of the model, each with the tensors that it may supply."""
    own, *others = (source[:HASH_DIGITS] for source in weights.source_hashes)
    for folder in map(SpanFolder.read, sorted(root.glob(f"{prefix}*-*"))):
        if folder.source == own:
            yield folder, frozenset(weights.places)
        elif not {folder.base, folder.origin}.isdisjoint((own, *others)):
            heads = tuple(filter(None, (folder.head_prefix, weights.head_prefix)))
            yield folder, frozenset(name for name in weights.places if not name.startswith(heads))


def note_sources(weights: Weights, root: Path) -> None:
    """Say whose layers the folders of `weights` hold, if their names do not. A failure only keeps them from reuse."""
    if not (weights.base_hash or weights.origin):
        return
    for folder in map(SpanFolder.read, root.glob(f"*-{weights.source_hash[:HASH_DIGITS]}")):
        with suppress(OSError):
            if weights.base_hash and not folder.head_prefix:
                base = f"{weights.base_hash[:HASH_DIGITS]} {weights.head_prefix}\n"
                atomic_file.replace(folder.path / BASE_FILE, base.encode())
            if weights.origin and not folder.origin:  # Only after `base`, which keeps another file's MTP layer apart.
                atomic_file.replace(folder.path / ORIGIN_FILE, f"{weights.origin[:HASH_DIGITS]}\n".encode())
