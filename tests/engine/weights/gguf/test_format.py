"""Reading and writing GGUF, compared with the `gguf` package, and malformed files."""

import struct
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest

from dsd_core.errors import DsdError, InvalidWeights, UnsupportedModel
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.gguf import format as gguf_format
from dsd_engine.weights.gguf.format import KINDS, TENSOR_TYPES, Header, TensorShape, Value, decode, encode, lay_out, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from tests.engine.weights.gguf.small_model import write_model
from tests.scale import count

pytestmark = pytest.mark.scaled("core")

PROCESSOR = Device("cpu", "", CPU, 0, 0, 0)
WORDS = ["", "a", "naïve café", "日本語", "🙂", "line\nline", "x" * 300]


def random_value(random: Random) -> Value:
    dtype = random.choice([dtype for dtype in KINDS if dtype.kind in "iub"])
    return random.choice(
        [
            random.random() < 0.5,
            random.randrange(2**32),
            random.randrange(1000) / 8,
            random.choice(WORDS),
            random.choices(WORDS, k=random.randrange(20)),
            np.array([random.randrange(2) for _ in range(random.randrange(20))], dtype),
        ]
    )


def random_shape(random: Random) -> TensorShape:
    kind = random.choice(sorted(TENSOR_TYPES))
    row = random.randint(1, 3) * TENSOR_TYPES[kind].elements
    return TensorShape(kind, (row, *(random.randint(1, 4) for _ in range(random.randrange(4)))))


def header_of(path: Path) -> Header:
    return read_header(LocalFile.open(path))


def refusal(path: Path, error: type[DsdError] = InvalidWeights) -> str:
    with pytest.raises(error) as caught:
        header_of(path)
    message = str(caught.value)
    assert "\n" not in message
    assert ";" in message
    return message


@pytest.mark.parametrize("seed", range(count(30, 1000)))
def test_random_headers_round_trip(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    values = {f"key {number} {random.choice(WORDS)}": random_value(random) for number in range(random.randrange(10))}
    tensors = {f"tensor {number}": random_shape(random) for number in range(random.randrange(10))}
    layout = lay_out({key: encode(value) for key, value in values.items()}, tensors)
    path = tmp_path / "any"
    path.write_bytes(layout.header + bytes(layout.nbytes - len(layout.header)))
    header = header_of(path)
    assert header.tensors == layout.tensors
    for key, value in values.items():
        found = decode(header.metadata[key])
        assert np.array_equal(found, value) if isinstance(value, np.ndarray) else found == value


@pytest.mark.parametrize("seed", range(count(100, 1000)))
def test_a_corrupted_header_is_refused_or_stays_within_the_file(tmp_path: Path, seed: int) -> None:
    random, content = Random(seed), bytearray(write_model(tmp_path / "model.gguf").read_bytes())
    header_bytes = header_of(tmp_path / "model.gguf").tensors["token_embd.weight"].start
    for _ in range(random.randint(1, 3)):
        content[random.randrange(header_bytes)] = random.choice([0, 1, 8, 9, 127, 255, random.randrange(256)])
    path = tmp_path / "damaged.gguf"
    path.write_bytes(content[: random.choice([len(content), random.randrange(len(content))])])
    with suppress(InvalidWeights, UnsupportedModel):
        model = find(str(path))
        assert model is not None
        assert all(tensor.start + tensor.nbytes <= path.stat().st_size for tensor in model.weights.tensors.values())
        assert GgufRuntime(PROCESSOR, model.shape, model.weights, model.cutter).size(10).span_bytes(range(1)) > 0
        assert model.cutter.cut(range(model.shape.num_layers)).tensors


def test_the_gguf_package_reads_our_files_and_agrees_on_type_sizes(tmp_path: Path) -> None:
    gguf = pytest.importorskip("gguf")
    path = write_model(tmp_path / "model.gguf", kind=8)
    reader, header = gguf.GGUFReader(path), header_of(path)
    assert {key for key in reader.fields if not key.startswith("GGUF.")} == set(header.places)
    assert reader.fields["tokenizer.ggml.tokens"].contents()[3] == "token 3"
    assert {tensor.name: int(tensor.data_offset) for tensor in reader.tensors} == {
        name: tensor.start for name, tensor in header.tensors.items()
    }
    ours = {kind: (blocks.elements, blocks.nbytes) for kind, blocks in TENSOR_TYPES.items()}
    assert ours == ours | {int(kind): size for kind, size in gguf.GGML_QUANT_SIZES.items()}


def test_a_file_written_by_the_gguf_package_is_read(tmp_path: Path) -> None:
    gguf = pytest.importorskip("gguf")
    writer = gguf.GGUFWriter(tmp_path / "theirs.gguf", "llama")
    writer.add_custom_alignment(64)
    writer.add_block_count(3)
    writer.add_token_list(["a", "b"])
    writer.add_tensor("one", np.arange(6, dtype=np.float32).reshape(2, 3))
    writer.add_tensor("two", np.arange(5, dtype=np.float16))
    for step in (writer.write_header_to_file, writer.write_kv_data_to_file, writer.write_tensors_to_file, writer.close):
        step()
    file = LocalFile.open(tmp_path / "theirs.gguf")
    header = read_header(file)
    assert header.value("llama.block_count") == 3
    assert header.tensors["one"].shape == (3, 2)
    two = header.tensors["two"]
    assert np.array_equal(np.frombuffer(file.read(two.start, two.nbytes), np.float16), np.arange(5))


def test_a_large_vocabulary_is_skipped_quickly_when_reading_the_header(tmp_path: Path) -> None:
    tokens = encode([f"token {number}" for number in range(260_000)])
    path = tmp_path / "large.gguf"
    path.write_bytes(lay_out({"tokenizer.ggml.tokens": tokens}, {}).header)
    seconds = []
    for _ in range(3):
        started = time.thread_time()
        header = header_of(path)
        seconds.append(time.thread_time() - started)
    assert header.metadata == {}
    assert min(seconds) < 0.5


def changed(start: int, content: bytes) -> Callable[[bytes], bytes]:
    return lambda whole: whole[:start] + content + whole[start + len(content) :]


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        (lambda whole: whole[:-3000], InvalidWeights, "it ends inside the tensor 'output.weight'; download it again"),
        (lambda whole: whole[:2000], InvalidWeights, "it ends inside its header; download it again"),
        (lambda whole: b"", InvalidWeights, "it ends inside its header"),
        (lambda whole: b"\x08\0\0\0\0\0\0\0{}" + whole, InvalidWeights, "is not a GGUF file"),
        (lambda whole: b"PK\x03\x04" + whole, InvalidWeights, "is a ZIP archive"),
        (changed(0, b"tjgg"), InvalidWeights, "is in a format older than GGUF; download a newer conversion"),
        (changed(4, struct.pack("<I", 1)), InvalidWeights, "is in version 1 of GGUF, which is no longer read"),
        (changed(4, struct.pack(">I", 3)), InvalidWeights, "is a big-endian GGUF file; download the little-endian one"),
        (changed(4, struct.pack("<I", 4)), UnsupportedModel, "is in version 4 of GGUF, which is not supported; update DSD"),
        (changed(8, struct.pack("<Q", 1 << 40)), InvalidWeights, "it claims to hold 1099511627776 entries"),
        (changed(16, struct.pack("<Q", 1 << 62)), InvalidWeights, "it claims to hold 4611686018427387904 entries"),
        (changed(24, struct.pack("<Q", 1 << 63)), InvalidWeights, "the name of a key is 9223372036854775808 bytes long"),
    ],
)
def test_a_truncated_foreign_or_malformed_file_is_refused_with_the_cause(
    tmp_path: Path, change: Callable[[bytes], bytes], error: type[DsdError], message: str
) -> None:
    path = write_model(tmp_path / "model.gguf")
    path.write_bytes(change(path.read_bytes()))
    assert message in refusal(path, error)


def test_a_missing_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidWeights, match=r"cannot read .*: No such file or directory; check the file"):
        LocalFile.open(tmp_path / "nowhere")


def test_reading_fails_if_the_file_shrinks(tmp_path: Path) -> None:
    file = LocalFile.open(write_model(tmp_path / "model.gguf"))
    file.path.write_bytes(file.path.read_bytes()[:5000])
    with pytest.raises(InvalidWeights, match="became shorter while it was read"):
        file.read(4000, 2000)


def test_the_header_does_not_depend_on_the_initial_read_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write_model(tmp_path / "model.gguf")
    expected = header_of(path)
    for first_bytes in (1, 7, 100, 1000):
        monkeypatch.setattr(gguf_format, "INITIAL_READ_BYTES", first_bytes)
        assert header_of(path) == expected


def test_a_header_over_the_size_limit_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gguf_format, "MAX_HEADER_BYTES", 1000)
    assert "its header is over the limit of 1000 bytes" in refusal(write_model(tmp_path / "model.gguf"))


@pytest.mark.parametrize("alignment", [0, 33, "wide", 1 << 30])
def test_an_invalid_alignment_is_refused(tmp_path: Path, alignment: Any) -> None:
    assert "its alignment is not a power of two" in refusal(write_model(tmp_path / "m.gguf", {"general.alignment": alignment}))
