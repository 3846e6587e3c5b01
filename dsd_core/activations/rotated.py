"""The rotated code: hidden states in a few bits per value, with an error that does not depend on the model's outliers.

A row is cut into segments. Each segment's largest values are sent in bfloat16. What remains is cut into blocks, each of which
is scaled, rotated by a Hadamard transform so that its values look normally distributed, and rounded to fixed levels.

A segment of n values, padded with zeros to whole blocks, is stored as follows:

    ceil(n / 256) x uint16    the positions of the largest values
    ceil(n / 256) x bfloat16  those values, rounded towards zero; the decoder adds them to the blocks
    n / 64 x uint8            each block's scale, as an index into `_SCALES`
    n x bits / 8 bytes        each rotated value's level, in the bit planes of `_pack`

Both transforms multiply whole numbers whose sums fit a float32. They are exact in any order of summation, so a row's code
does not depend on its batch or on the BLAS library.
"""

from functools import cache, reduce
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import ProtocolError

SEGMENT_VALUES = 4096
"""The values among which the largest are chosen. A loud stream of a wide state leaves the other streams their share."""
BLOCK_VALUES = 64
"""The values that share a scale and a rotation. Nearly all widths are multiples of it, so no block spans two streams."""
VALUES_PER_OUTLIER = 256
MAX_MAGNITUDE = 2.0**31
"""The bound on a value, which the largest scale covers. Real models stay below 10^7."""
CHUNK_ROWS = 16
"""The rows that are coded at a time, so that the intermediate arrays stay in the processor's cache."""

_SPREADS = {4: 1.55, 5: 1.65, 6: 1.7, 8: 1.7}
"""The standard deviation, by bits, of the normal distribution whose quantiles are the levels of least squared error."""
_SIGNS = 0x9E3779B97F4A7C15
"""Arbitrary signs for a block's values. Without them, the transform would turn a constant block into one large value."""
_UNIT = 4096
"""The whole number that stands for a block's scale in the transforms."""
_CELLS_PER_UNIT, _CELLS = 512, 5120
"""The resolution of the table that rounds a rotated value, and its cells on each side of zero: ten standard deviations."""
_SCALE_SHIFT, _SCALE_OFFSET = 21, (127 - 32) * 4
"""A scale is a float32 with two bits of mantissa, from 2^-32 on. The first stands for zero."""
_SCALES = ((np.arange(256, dtype=np.uint32) + _SCALE_OFFSET) << _SCALE_SHIFT).view(np.float32) * (np.arange(256) > 0)
_TO_UNITS = np.divide(_UNIT, _SCALES, out=np.zeros_like(_SCALES), where=_SCALES > 0)
_POSITIONS = np.arange(SEGMENT_VALUES, dtype=np.uint32)


def _rotation() -> NDArray[np.float32]:
    """Return an orthogonal matrix [64, 64] of +-1/8: Sylvester's Hadamard matrix, with the rows in `_SIGNS` negated."""
    hadamard = reduce(np.kron, [np.array([[1, 1], [1, -1]])] * 6)
    signs = np.array([-1 if _SIGNS >> row & 1 else 1 for row in range(BLOCK_VALUES)])
    return np.asarray(signs[:, None] * hadamard / 8, np.float32)


_FORWARD = _rotation() * np.float32(_CELLS_PER_UNIT / _UNIT)
_BACKWARD = np.ascontiguousarray(_rotation().T / np.float32(_UNIT))


def row_bytes(width: int, bits: int) -> int:
    """Return the size of a coded row of `width` values."""
    whole, rest = divmod(width, SEGMENT_VALUES)
    return whole * _segment_bytes(SEGMENT_VALUES, bits) + _segment_bytes(rest, bits)


def encode(values: NDArray[np.float32], bits: int) -> bytes:
    """Code [rows, width] values with 4, 5, 6 or 8 bits each. Raises ProtocolError if one is not finite or far too large."""
    rows, width = values.shape
    coded = np.empty((rows, row_bytes(width, bits)), np.uint8)
    for chunk, columns, place in _pieces(rows, width, bits):
        np.concatenate(_encode_segment(values[chunk, columns], bits), axis=1, out=coded[chunk, place])
    return coded.tobytes()


def decode(data: bytes, rows: int, width: int, bits: int) -> NDArray[np.float32]:
    """Decode `rows * row_bytes(width, bits)` bytes to finite values [rows, width]. Raises ProtocolError if they are invalid."""
    coded = np.frombuffer(data, np.uint8).reshape(rows, row_bytes(width, bits))
    values = np.empty((rows, width), np.float32)
    for chunk, columns, place in _pieces(rows, width, bits):
        values[chunk, columns] = _decode_segment(coded[chunk, place], columns.stop - columns.start, bits)
    return values


def _pieces(rows: int, width: int, bits: int) -> list[tuple[slice, slice, slice]]:
    """Return the rows, the columns and the bytes within a coded row of each piece that is coded at a time."""
    segments = [slice(start, min(start + SEGMENT_VALUES, width)) for start in range(0, width, SEGMENT_VALUES)]
    return [
        (slice(row, row + CHUNK_ROWS), columns, slice(row_bytes(columns.start, bits), row_bytes(columns.stop, bits)))
        for row in range(0, rows, CHUNK_ROWS)
        for columns in segments
    ]


def _counts(width: int) -> tuple[int, int]:
    """Return the blocks and the outliers of a segment."""
    return -(-width // BLOCK_VALUES), -(-width // VALUES_PER_OUTLIER)


def _segment_bytes(width: int, bits: int) -> int:
    blocks, outliers = _counts(width)
    return 4 * outliers + blocks * (1 + BLOCK_VALUES * bits // 8)


def _encode_segment(values: NDArray[np.float32], bits: int) -> list[NDArray[np.uint8]]:
    """Return the fields of a segment [rows, width], each of shape [rows, bytes]."""
    rows, width = values.shape
    block_count, outlier_count = _counts(width)
    rest = np.zeros((rows, block_count * BLOCK_VALUES), np.float32)
    rest[:, :width] = values

    # A key is a value's magnitude with its position in the low bits, so there are no ties, and NaN sorts last.
    keys = values.view(np.uint32) & np.uint32(0x7FFFFFFF - (SEGMENT_VALUES - 1))
    keys |= _POSITIONS[:width]
    keys.partition(width - outlier_count)
    positions = np.sort(keys[:, -outlier_count:] % SEGMENT_VALUES).astype("<u2")
    at = np.arange(rows)[:, None], positions
    largest = rest[at]
    _require_in_range(largest)
    outliers = largest.view(np.uint32) >> 16
    rest[at] = largest - (outliers << 16).view(np.float32)

    blocks = rest.reshape(rows, block_count, BLOCK_VALUES)
    deviations = np.sqrt(np.einsum("rbv,rbv->rb", blocks, blocks) / np.float32(BLOCK_VALUES))
    rounded = (deviations.view(np.int32) + (1 << _SCALE_SHIFT - 1)) >> _SCALE_SHIFT
    scales = np.maximum(rounded - _SCALE_OFFSET, 0).astype(np.uint8)
    blocks *= _TO_UNITS[scales][:, :, None]
    np.rint(blocks, out=blocks)

    cells = _rotate(blocks, _FORWARD)
    cells += np.float32(_CELLS)
    codes = _code_of_cell(bits).take(cells.astype(np.intp), mode="clip").reshape(rows, -1)
    return [positions.view(np.uint8), outliers.astype("<u2").view(np.uint8), scales, *_pack(codes, bits)]


def _rotate(blocks: NDArray[np.float32], rotation: NDArray[np.float32]) -> NDArray[np.float32]:
    """Multiply blocks [rows, blocks, BLOCK_VALUES] by a rotation: one small product per row, so BLAS starts no threads."""
    with np.errstate(all="ignore"):  # With Arm's SME, as on Apple's M4, numpy warns although the product is finite.
        return blocks @ rotation


def _decode_segment(coded: NDArray[np.uint8], width: int, bits: int) -> NDArray[np.float32]:
    rows = len(coded)
    block_count, outlier_count = _counts(width)
    scales_at = 4 * outlier_count
    head = coded[:, :scales_at].copy().view("<u2")
    positions, outliers = head[:, :outlier_count], (head[:, outlier_count:].astype(np.uint32) << 16).view(np.float32)
    if positions.max() >= width:
        raise ProtocolError("coded hidden states name a value beyond their row", "the stage before may be broken")
    _require_in_range(outliers)

    codes = _unpack(coded[:, scales_at + block_count :], block_count * BLOCK_VALUES, bits)
    levels = _levels(bits).take(codes, mode="clip").reshape(rows, block_count, BLOCK_VALUES)
    blocks = _rotate(levels, _BACKWARD)
    blocks *= _SCALES[coded[:, scales_at : scales_at + block_count]][:, :, None]
    values: NDArray[np.float32] = blocks.reshape(rows, -1)
    values[np.arange(rows)[:, None], positions] += outliers
    return values[:, :width]


def _require_in_range(values: NDArray[np.float32]) -> None:
    if not np.abs(values).max() < MAX_MAGNITUDE:
        raise ProtocolError(f"hidden states hold NaN or values beyond {MAX_MAGNITUDE:.0e}", "a stage of the lane may be broken")


@cache
def _levels(bits: int) -> NDArray[np.float32]:
    """Return the increasing values [2^bits] that the codes stand for, as whole numbers."""
    spread, count = NormalDist(0, _SPREADS[bits] * _UNIT), 1 << bits
    return np.array([round(spread.inv_cdf((code + 0.5) / count)) for code in range(count)], np.float32)


@cache
def _code_of_cell(bits: int) -> NDArray[np.uint8]:
    """Return the code of the nearest level for each cell."""
    levels = _levels(bits)
    centres = (np.arange(-_CELLS, _CELLS) + 0.5) * (_UNIT / _CELLS_PER_UNIT)
    return np.searchsorted((levels[1:] + levels[:-1]) / 2, centres).astype(np.uint8)


def _planes(bits: int) -> list[tuple[int, int, np.uint64]]:
    """Return the lowest bit, the number of bits and the mask for eight codes of each plane. Five bits are four and one."""
    sizes = [size for size in (8, 4, 2, 1) if bits & size]
    return [(sum(sizes[:index]), size, np.uint64(0x0101010101010101 * ((1 << size) - 1))) for index, size in enumerate(sizes)]


def _pack(codes: NDArray[np.uint8], bits: int) -> list[NDArray[np.uint8]]:
    """Return the planes of [rows, n] codes. One of s bits has m = n * s / 8 bytes: code i is in byte i % m, bit i // m * s."""
    planes = []
    for lowest, size, mask in _planes(bits):
        parts = (codes.view("<u8") >> lowest & mask).reshape(len(codes), 8 // size, -1)
        parts <<= np.arange(0, 8, size, dtype=np.uint64)[:, None]
        planes.append(np.bitwise_or.reduce(parts, axis=1).view(np.uint8))
    return planes


def _unpack(packed: NDArray[np.uint8], count: int, bits: int) -> NDArray[np.uint8]:
    """Return the codes [rows, count] in the planes of `_pack`."""
    words = packed.copy().view("<u8")
    codes = np.zeros((len(words), count // 8), np.uint64)
    for lowest, size, mask in _planes(bits):
        plane = words[:, None, lowest * count // 64 : (lowest + size) * count // 64]
        parts = plane >> np.arange(0, 8, size, dtype=np.uint64)[:, None] & mask
        codes |= parts.reshape(codes.shape) << lowest
    return codes.view(np.uint8)
