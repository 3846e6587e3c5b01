"""Reading valid and malformed safetensors files."""

import json
import os
import struct
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file

from dsd_core.errors import InvalidWeights, UnsupportedModel
from dsd_engine.pytorch import weight_file
from dsd_engine.pytorch.weight_file import WeightFile, read_header


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "model.safetensors"


def write(path: Path, header: Any, data: bytes = b"") -> Path:
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    path.write_bytes(struct.pack("<Q", len(text)) + text + data)
    return path


def entry(**changes: Any) -> dict[str, Any]:
    return {"w": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]} | changes}


@pytest.mark.parametrize("stored", [torch.float64, torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("wanted", [torch.float32, torch.bfloat16])
def test_tensors_round_trip_with_dtype_conversion(
    path: Path, stored: torch.dtype, wanted: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(weight_file, "STAGING_BYTES", 64)  # so that it takes several parts
    tensors = {"a": torch.randn(7, 11).to(stored), "b": torch.randn(3).to(stored), "none": torch.zeros(0, 4).to(stored)}
    save_file(tensors, path, metadata={"format": "pt"})
    with WeightFile(path) as file:
        assert set(file.tensors) == set(tensors)
        for name, tensor in tensors.items():
            into = torch.empty(tensor.shape, dtype=wanted)
            file.read(name, into)
            assert torch.equal(into, tensor.to(wanted))


def test_a_tensor_can_be_read_into_a_slice_of_a_fused_one(path: Path) -> None:
    save_file({"up": torch.ones(2, 3)}, path)
    fused = torch.zeros(4, 3)
    with WeightFile(path) as file:
        file.read("up", fused[2:])
    assert fused.sum(1).tolist() == [0, 0, 3, 3]


@pytest.mark.parametrize(
    ("header", "data", "why"),
    [
        (b"[" * 100_000, b"", "is not JSON"),
        (b"\xff{}", b"", "is not JSON"),
        ([1], b"", "is not a JSON object"),
        ({"w": 1}, b"", "malformed"),
        ({"w": {}}, b"", "malformed"),
        (entry(shape=[-2]), b"12345678", "malformed"),
        (entry(shape=[2.0]), b"12345678", "malformed"),
        (entry(shape=3), b"12345678", "malformed"),
        (entry(shape=[3]), b"12345678", "malformed"),
        (entry(data_offsets=[8, 0]), b"12345678", "malformed"),
        (entry(data_offsets=[0]), b"12345678", "malformed"),
        (entry(data_offsets=[0, True]), b"12345678", "malformed"),
        (entry(), b"1234567", "it ends inside the tensor w"),
    ],
)
def test_a_malformed_header_is_refused_in_one_line(path: Path, header: Any, data: bytes, why: str) -> None:
    with pytest.raises(InvalidWeights, match=why) as caught:
        read_header(write(path, header, data))
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("content", [b"", b"1234567", struct.pack("<Q", 3) + b"{}", struct.pack("<Q", 1 << 63) + b"{}"])
def test_a_file_truncated_in_its_header_is_refused(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    with pytest.raises(InvalidWeights, match="ends inside its header"):
        read_header(path)


def test_a_moe_header_over_a_megabyte_is_read(path: Path) -> None:
    names = [f"model.layers.{layer}.mlp.experts.{expert}.gate_proj.weight" for layer in range(94) for expert in range(128)]
    header = {name: {"dtype": "BF16", "shape": [0], "data_offsets": [0, 0]} for name in names}
    assert read_header(write(path, header)).keys() == header.keys()
    assert path.stat().st_size > 1 << 20


def test_a_header_over_the_size_limit_is_refused(path: Path) -> None:
    path.write_bytes(struct.pack("<Q", weight_file.MAX_HEADER_BYTES + 1))
    os.truncate(path, weight_file.MAX_HEADER_BYTES + 9)  # a hole, which takes no disk space
    with pytest.raises(InvalidWeights, match="over the limit of 100000000"):
        read_header(path)


def test_a_missing_file_is_refused(path: Path) -> None:
    with pytest.raises(InvalidWeights, match=r"cannot read .*: No such file"):
        read_header(path)


def test_reading_fails_if_the_file_shrinks_or_the_shape_differs(path: Path) -> None:
    save_file({"w": torch.ones(100)}, path)
    with WeightFile(path) as file:
        path.write_bytes(path.read_bytes()[:-4])
        with pytest.raises(InvalidWeights, match="became shorter"):
            file.read("w", torch.empty(100))
        with pytest.raises(InvalidWeights, match="does not hold w as announced"):
            file.read("w", torch.empty(101))


def test_reading_an_integer_tensor_is_refused(path: Path) -> None:
    save_file({"w": torch.ones(2, dtype=torch.int8)}, path)
    with WeightFile(path) as file, pytest.raises(UnsupportedModel, match="w is stored as I8"):
        file.read("w", torch.empty(2))


def test_an_unknown_dtype_is_accepted_in_the_header(path: Path) -> None:
    assert read_header(write(path, entry(dtype="F8_E4M3", data_offsets=[0, 2]), b"12"))["w"].dtype == "F8_E4M3"
