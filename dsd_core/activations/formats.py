"""The formats in which hidden states cross the link between two stages, and their sizes."""

from collections.abc import Iterable
from enum import StrEnum
from typing import Protocol

from dsd_core.activations import rotated


class NumberType(Protocol):
    @property
    def itemsize(self) -> int: ...


class Activations(StrEnum):
    """The formats, most precise first."""

    FP32 = "fp32"
    """Uncompressed: stages that compute in a 16-bit type send that type."""
    BF16 = "bf16"
    ROT8 = "rot8"
    ROT6 = "rot6"
    ROT5 = "rot5"
    ROT4 = "rot4"

    @property
    def rotated_bits(self) -> int:
        """The bits per value of a rotated code, or 0 for any other format."""
        return int(self.removeprefix("rot")) if self.startswith("rot") else 0

    def row_bytes(self, width: int, dtype: NumberType) -> int:
        """Return the encoded size of a row of `width` values."""
        if self.rotated_bits:
            return rotated.row_bytes(width, self.rotated_bits)
        return width * (2 if self is Activations.BF16 else dtype.itemsize)


def most_precise(formats: Iterable[Activations]) -> Activations:
    return min(formats, key=list(Activations).index)
