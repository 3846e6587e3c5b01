"""A GGUF file that exists only as its header, and as references to tensors in other files.

On the disk it is one line of JSON, followed by the header. Like a span file it is a cache, which may be rebuilt.
"""

import json
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, NamedTuple

from dsd_core.errors import InvalidWeights
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub.file_stamp import file_stamp, require_unchanged

SUFFIX = ".link"
VERSION = 1


class Reference(NamedTuple):
    """The `nbytes` bytes from `start` of the linked file are those from `offset` of the file `path`."""

    start: int
    nbytes: int
    path: str
    offset: int


@dataclass(frozen=True, slots=True)
class LinkedFile:
    """A file made of a header and references to other files. Bytes that neither covers read as zeros."""

    header: bytes
    size: int
    references: Sequence[Reference]
    """The references, in the order of their starts."""
    stamps: Mapping[str, str]
    """The `file_stamp` with which each referenced file was verified."""

    def encode(self) -> bytes:
        index = {"version": VERSION, "size": self.size, "references": self.references, "stamps": self.stamps}
        return json.dumps(index).encode() + b"\n" + self.header

    @classmethod
    def read(cls, path: Path) -> "LinkedFile":
        """Raises InvalidWeights if the file is missing or damaged."""
        try:
            line, _, header = path.read_bytes().partition(b"\n")
            index = json.loads(line)
            if index["version"] == VERSION:
                return cls(header, index["size"], [Reference(*each) for each in index["references"]], index["stamps"])
        except (OSError, ValueError, TypeError, KeyError):
            pass
        raise InvalidWeights(f"{path} is missing or damaged", "restart the node, which writes it again")

    def require_unchanged(self) -> None:
        """Raise InvalidWeights if a referenced file has been changed or removed since it was verified."""
        for path, stamp in self.stamps.items():
            require_unchanged(Path(path), stamp)


class LinkedReader:
    """Reads a linked file like a real one. Use `close` at the end."""

    def __init__(self, linked: LinkedFile) -> None:
        self._linked = linked
        self._starts = [reference.start for reference in linked.references]
        self._files: dict[str, BinaryIO] = {}

    def read_into(self, buffer: memoryview, position: int) -> int:
        """Fill the start of `buffer` from `position`, and return the count of bytes, which is 0 only at the end.

        Raises InvalidWeights.
        """
        linked, index = self._linked, bisect_right(self._starts, position)
        if position < len(linked.header):
            content = linked.header[position : position + len(buffer)]
            buffer[: len(content)] = content
            return len(content)
        if index and (left := sum(linked.references[index - 1][:2]) - position) > 0:
            start, _, path, offset = linked.references[index - 1]
            return self._read_file(buffer[:left], path, offset + position - start)
        end = self._starts[index] if index < len(self._starts) else linked.size
        count = max(0, min(len(buffer), end - position))
        buffer[:count] = bytes(count)
        return count

    def close(self) -> None:
        while self._files:
            self._files.popitem()[1].close()

    def _read_file(self, buffer: memoryview, path: str, offset: int) -> int:
        try:
            if path not in self._files:
                self._files[path] = open(path, "rb", buffering=0)  # noqa: SIM115 - `close` closes it
            file = self._files[path]
            file.seek(offset)
            count: int = file.readinto(buffer)  # type: ignore[attr-defined]
        except OSError as error:
            raise InvalidWeights(f"cannot read {path}: {error.strerror or error}", "check the file") from error
        if not count:
            raise InvalidWeights(f"{path} became shorter while it was read", "restart to use the new file")
        return count


@dataclass(frozen=True, slots=True)
class LinkedModel(LocalFile):
    """A linked file of all layers, opened as a model. It can only be loaded whole, since a link cannot refer to a link."""

    linked: LinkedFile = field(kw_only=True, compare=False, repr=False)

    @classmethod
    def open(cls, path: Path) -> "LinkedModel":
        linked = LinkedFile.read(path)
        return cls(path, linked.size, file_stamp(path), linked=linked)

    def read(self, start: int, count: int) -> bytes:
        content, filled = bytearray(count), 0
        with closing(LinkedReader(self.linked)) as reader:
            while filled < count and (nbytes := reader.read_into(memoryview(content)[filled:], start + filled)):
                filled += nbytes
        return bytes(content[:filled])
