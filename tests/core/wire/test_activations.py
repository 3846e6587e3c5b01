"""The formats of hidden states between stages: their size, their error, and malformed tensors."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from dsd_core.errors import ProtocolError
from dsd_core.wire.activations import Activations, compress, decompress
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_core.wire.v1 import stage_pb2

COMPRESSED = (Activations.BF16, Activations.ROT8)


def round_trip(values, activations):
    dtype, (rows, width) = DType(values.dtype.name), values.shape
    sent = compress(HiddenStates(dtype, rows, width, values.tobytes()), activations)
    assert len(sent.data) == rows * activations.row_bytes(width, dtype)
    received = decompress(sent, activations, rows=rows, width=width, dtype=dtype)
    return np.frombuffer(received.data, values.dtype).reshape(rows, width)


def normal(rows, width):
    return np.random.default_rng(45).standard_normal((rows, width), dtype=np.float32)


def test_a_row_of_4096_values_has_the_expected_size_in_each_format():
    assert [each.row_bytes(4096, DType.FLOAT32) for each in Activations] == [16384, 8192, 4224, 3200, 2688, 2176]


def test_fp32_is_exact_and_bf16_rounds_like_pytorch():
    values = normal(5, 70) * 100
    assert np.array_equal(round_trip(values, Activations.FP32), values)
    assert np.array_equal(round_trip(values, Activations.BF16), torch.tensor(values).bfloat16().float().numpy())


@pytest.mark.parametrize("activations", COMPRESSED)
def test_a_row_does_not_depend_on_its_frame(activations):
    values = normal(6, 48) * np.logspace(-3, 3, 6, dtype=np.float32)[:, None]
    alone = [round_trip(row[None], activations) for row in values]
    assert np.array_equal(round_trip(values, activations), np.concatenate(alone))


@pytest.mark.parametrize("activations", COMPRESSED[:1])
def test_zeros_stay_zero_and_the_largest_half_stays_finite(activations):
    values = np.array([[0.0] * 32, [65504.0] * 32], dtype=np.float16)
    received = round_trip(values, activations)
    assert not received[0].any()
    assert received[1] == pytest.approx(65504, rel=0.01)


def test_another_format_than_the_sessions_is_refused():
    sent = compress(HiddenStates(DType.FLOAT32, 1, 32, bytes(128)), Activations.ROT8)
    with pytest.raises(ProtocolError, match="came as rot8, but the session uses fp32"):
        decompress(sent, Activations.FP32, rows=1, width=32, dtype=DType.FLOAT32)


@pytest.mark.faults("core")
@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.sampled_from(COMPRESSED[:2]), st.integers(0, 4), st.integers(-2, 2), st.randoms(use_true_random=False))
def test_any_bytes_decode_to_the_right_shape_or_are_refused(activations, claimed_format, excess, chance):
    tensor = compress(HiddenStates(DType.FLOAT32, 2, 40, bytes(320)), activations)
    is_valid = excess == 0 and claimed_format == tensor.activations
    data = chance.randbytes(len(tensor.data) + excess)
    tensor = stage_pb2.Tensor(dtype=tensor.dtype, shape=tensor.shape, data=data, activations=claimed_format)
    if is_valid:
        assert len(decompress(tensor, activations, rows=2, width=40, dtype=DType.FLOAT32).data) == 320
    else:
        with pytest.raises(ProtocolError):
            decompress(tensor, activations, rows=2, width=40, dtype=DType.FLOAT32)


@pytest.mark.parametrize("excess", [-1, 1, 38])
def test_a_rotated_tensor_of_the_wrong_length_is_refused(excess):
    tensor = compress(HiddenStates(DType.FLOAT32, 2, 40, bytes(320)), Activations.ROT4)
    tensor.data = bytes(len(tensor.data) + excess)
    with pytest.raises(ProtocolError, match="bytes, expected 74"):
        decompress(tensor, Activations.ROT4, rows=2, width=40, dtype=DType.FLOAT32)


def test_a_rotated_code_keeps_the_largest_halves_finite():
    received = round_trip(np.full((1, 256), 65504.0, np.float16), Activations.ROT4).astype(np.float32)
    assert received == pytest.approx(65504, rel=0.4)
