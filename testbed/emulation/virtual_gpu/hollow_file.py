"""A GGUF file whose weights are all zeros. Only its header takes memory or disk space."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from dsd_engine.weights.gguf.format import StoredTensor, TensorShape, lay_out

DRAFTER_MARK, MARKED_TENSOR = b"drafter", "blk.0.attn_norm.weight"
"""The first bytes of a draft model's first norm, by which the virtual GPU knows it."""


@dataclass(frozen=True, slots=True)
class HollowFile:
    size: int
    tensors: Mapping[str, StoredTensor]
    contents: Mapping[int, bytes]
    """The bytes outside the holes, by their offset."""

    @classmethod
    def of(cls, metadata: Mapping[str, bytes], tensors: Mapping[str, TensorShape], *, is_drafter: bool = False) -> "HollowFile":
        layout = lay_out(metadata, tensors)
        mark = {layout.tensors[MARKED_TENSOR].start: DRAFTER_MARK} if is_drafter else {}
        return cls(layout.nbytes, layout.tensors, {0: layout.header, **mark})

    def read(self, start: int, count: int) -> bytes:
        data = bytearray(count)
        for offset, content in self.contents.items():
            first, stop = max(start, offset), min(start + count, offset + len(content))
            if first < stop:
                data[first - start : stop - start] = content[first - offset : stop - offset]
        return bytes(data)

    def write(self, path: Path) -> Path:
        """Write it as a sparse file."""
        with path.open("wb") as file:
            for offset, content in self.contents.items():
                file.seek(offset)
                file.write(content)
            file.truncate(self.size)
        os.utime(path, (0, 0))  # DSD keeps no hashes of a file that has just been written.
        return path
