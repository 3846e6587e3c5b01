"""The rotated code: its error, its independence of the batch, bad input, and its frozen wire format."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsd_core.activations import rotated
from dsd_core.errors import ProtocolError

BITS = (4, 5, 6, 8)
WIDTHS = st.one_of(st.integers(1, 300), st.sampled_from([576, 2880, 4095, 4096, 4097, 8192, 4 * 7168]))
SEEDS = st.integers(0, 2**32 - 1)
FROZEN = Path(__file__).with_name("rotated_rows.npz")
seeded = settings(max_examples=60, derandomize=True, deadline=None)


def round_trip(values, bits):
    data = rotated.encode(values, bits)
    assert len(data) == len(values) * rotated.row_bytes(values.shape[1], bits)
    return rotated.decode(data, *values.shape, bits)


def states(seed, rows, width):
    """Rows with heavy tails, whose sizes differ by ten orders of magnitude."""
    random = np.random.default_rng(seed)
    return (random.standard_t(3, (rows, width)) * 10 ** random.uniform(-5, 5, (rows, 1))).astype(np.float32)


def relative_error(found, values):
    return np.linalg.norm(found - values, axis=-1) / np.linalg.norm(values, axis=-1)


@pytest.mark.parametrize("bits", BITS)
def test_a_row_costs_a_quarter_bit_more_than_its_codes(bits):
    assert rotated.row_bytes(8192, bits) * 8 / 8192 == bits + 0.25


@pytest.mark.parametrize("bits", BITS)
def test_the_error_of_normal_values_is_that_of_the_best_scalar_quantiser(bits):
    values = np.random.default_rng(0).standard_normal((8, 4096), dtype=np.float32)
    assert np.mean((round_trip(values, bits) - values) ** 2) < np.sqrt(3) * np.pi / 2 / 4**bits


@seeded
@given(SEEDS, WIDTHS, st.sampled_from(BITS))
def test_the_error_is_bounded_at_any_width_and_scale(seed, width, bits):
    values = states(seed, 3, width)
    assert relative_error(round_trip(values, bits), values).max() < 3 / 2**bits


@seeded
@given(SEEDS, WIDTHS, st.sampled_from(BITS), st.integers(2, 40))
def test_a_row_is_coded_and_decoded_alike_in_any_batch(seed, width, bits, rows):
    values, row = states(seed, rows, width), seed % rows
    nbytes = rotated.row_bytes(width, bits)
    together, alone = rotated.encode(values, bits), rotated.encode(values[row : row + 1].copy(), bits)
    assert together[row * nbytes : (row + 1) * nbytes] == alone
    assert rotated.decode(together, rows, width, bits)[row].tobytes() == rotated.decode(alone, 1, width, bits).tobytes()


def test_massive_activations_do_not_coarsen_the_other_values():
    values = np.random.default_rng(1).standard_normal((4, 2048), dtype=np.float32)
    massive = [3, 4, 5, 1000]
    values[:, massive] = [3000, -2000, 1234, 900]
    found = round_trip(values, 5)
    assert relative_error(np.delete(found, massive, 1), np.delete(values, massive, 1)).max() < 0.06
    assert found[:, massive] == pytest.approx(values[:, massive], rel=1e-3)


def test_each_stream_of_a_wide_state_keeps_its_own_precision():
    streams = np.random.default_rng(2).standard_normal((4, 4, 1152), dtype=np.float32) * np.float32([[1e4], [1], [1e-3], [0]])
    found = round_trip(streams.reshape(4, -1), 5).reshape(streams.shape)
    assert relative_error(found[:, :3], streams[:, :3]).max() < 0.06
    assert not found[:, 3].any()


@pytest.mark.parametrize("value", [1.0, 0.99 * rotated.MAX_MAGNITUDE])
def test_a_constant_row_is_coded_as_well_as_any(value):
    values = np.full((1, 512), value, np.float32)
    assert relative_error(round_trip(values, 5), values) < 0.06


@seeded
@given(SEEDS, WIDTHS, st.sampled_from([np.inf, -np.inf, np.nan, -np.nan, 3e38, rotated.MAX_MAGNITUDE]))
def test_a_value_out_of_range_is_a_typed_error(seed, width, value):
    values = states(seed, 2, width)
    values[1, seed % width] = value
    with pytest.raises(ProtocolError, match="hold NaN or values beyond"):
        rotated.encode(values, 4)


@seeded
@given(SEEDS, WIDTHS, st.sampled_from(BITS))
def test_damaged_bytes_decode_to_finite_values_or_are_refused(seed, width, bits):
    random = np.random.default_rng(seed)
    data = np.frombuffer(rotated.encode(states(seed, 2, width), bits), np.uint8).copy()
    data[random.integers(len(data), size=4)] = random.integers(256, size=4)
    try:
        values = rotated.decode(data.tobytes(), 2, width, bits)
    except ProtocolError:
        return
    assert values.shape == (2, width)
    assert np.isfinite(values).all()


@pytest.mark.parametrize("head", [b"\x40\x00\x00\x00", b"\x00\x00\x80\x7f"], ids=["beyond the row", "infinite"])
def test_an_impossible_outlier_is_refused(head):
    with pytest.raises(ProtocolError):
        rotated.decode(head.ljust(rotated.row_bytes(64, 4), b"\0"), 1, 64, 4)


@pytest.mark.parametrize("bits", BITS)
def test_the_wire_format_is_frozen(bits):
    with np.load(FROZEN) as frozen:
        values, data, decoded = frozen["values"], frozen[f"coded{bits}"].tobytes(), frozen[f"decoded{bits}"]
    assert rotated.encode(values, bits) == data
    assert np.array_equal(rotated.decode(data, *values.shape, bits), decoded)


def test_a_processor_whose_products_set_false_error_flags_causes_no_warning(monkeypatch):
    class Flagging(np.ndarray):
        def __rmatmul__(self, blocks):
            np.ones(1) / 0
            return blocks @ np.asarray(self)

    values = states(0, 2, 576)
    expected = round_trip(values, 6)
    for name in ("_FORWARD", "_BACKWARD"):
        monkeypatch.setattr(rotated, name, getattr(rotated, name).view(Flagging))
    assert np.array_equal(round_trip(values, 6), expected)
