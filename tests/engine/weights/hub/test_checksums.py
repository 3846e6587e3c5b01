"""Weights that do not match their published checksums are never served."""

import hashlib
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from dsd_core.errors import InvalidWeights
from dsd_engine.pytorch.model import resolve
from dsd_engine.pytorch.span import Span
from dsd_engine.weights import toy_model
from dsd_engine.weights.hub import checksums
from dsd_engine.weights.hub.checksums import CHECKSUMS, blob_checksum, listed_checksum, require_intact
from testbed.checksums import write_checksums
from tests.conftest import TinyModel

WEIGHTS = "model.safetensors"


@pytest.fixture
def listed_model(target: TinyModel, tmp_path: Path) -> Path:
    """A copy of the target with a list of its sums."""
    directory = tmp_path / "model"
    shutil.copytree(target.directory, directory)
    write_checksums(directory)
    return directory


def flip(content: bytes, chance: random.Random) -> bytes:
    changed = bytearray(content)
    changed[chance.randrange(len(content))] ^= 1 << chance.randrange(8)
    return bytes(changed)


def test_an_intact_file_loads(listed_model: Path) -> None:
    Span.load(resolve(str(listed_model)), range(1, 2), device="cpu")


@pytest.mark.faults("core")
def test_a_flipped_bit_anywhere_is_refused_by_name(listed_model: Path) -> None:
    chance = random.Random(12)
    sound = (listed_model / WEIGHTS).read_bytes()
    for _ in range(40):
        (listed_model / WEIGHTS).write_bytes(flip(sound, chance))
        with pytest.raises(InvalidWeights, match=WEIGHTS):
            Span.load(resolve(str(listed_model)), range(1, 2), device="cpu")


@pytest.mark.faults("core")
def test_each_of_a_thousand_bit_flips_is_detected(listed_model: Path) -> None:
    chance = random.Random(13)
    sound = (listed_model / WEIGHTS).read_bytes()
    expected = listed_checksum(listed_model, WEIGHTS)
    assert expected == hashlib.sha256(sound).hexdigest()
    for _ in range(1000):
        (listed_model / WEIGHTS).write_bytes(flip(sound, chance))
        with pytest.raises(InvalidWeights, match=f"{WEIGHTS} is damaged: its SHA-256 is .{{64}}, and should be {expected}"):
            require_intact(listed_model / WEIGHTS, expected)


def test_a_truncated_file_is_refused(listed_model: Path) -> None:
    sound = (listed_model / WEIGHTS).read_bytes()
    (listed_model / WEIGHTS).write_bytes(sound[:-1])
    with pytest.raises(InvalidWeights, match=WEIGHTS):
        Span.load(resolve(str(listed_model)), range(1, 2), device="cpu")


def test_corruption_is_undetected_without_checksums(listed_model: Path) -> None:
    (listed_model / CHECKSUMS).unlink()
    weights = listed_model / WEIGHTS
    content = bytearray(weights.read_bytes())
    content[-1] ^= 1
    weights.write_bytes(content)
    Span.load(resolve(str(listed_model)), range(1, 2), device="cpu")


@pytest.mark.parametrize("text", ["", "abc  model.safetensors\n", f"{'0' * 64}  other.safetensors\n"])
def test_a_checksum_list_without_the_file_is_refused(listed_model: Path, text: str) -> None:
    (listed_model / CHECKSUMS).write_text(text)
    with pytest.raises(InvalidWeights, match=f"no line for {WEIGHTS}"):
        listed_checksum(listed_model, WEIGHTS)


def test_a_binary_checksum_list_is_refused(listed_model: Path) -> None:
    (listed_model / CHECKSUMS).write_bytes(b"\xff\xfe")
    with pytest.raises(InvalidWeights, match="has no line for model"):
        listed_checksum(listed_model, WEIGHTS)


@pytest.mark.parametrize(
    "line",
    [
        "{sum}  {name}",
        "{sum} *{name}",
        "{sum} {name}",
        "{sum}  ./{name}",
        "{sum}  ../model/{name}",
        "{sum}  {directory}/{name}",
        "{sum}  {name}\r",
        "# weights\n{sum}  {name}",
        "  {sum}  {name}",
        "\\{sum}  {name}",
        "{upper}  {name}",
        "SHA256 ({name}) = {sum}",
        "SHA256(./{name})= {upper}",
        "{sum}   {name}",
        "{sum}  {name} ",
        "sha256 ({name}) = {sum}",
        "{sum}  other\\{name}",
        "{sum}{name}",
        "{sum}  {name}\n{zeros}  ./{name}",
    ],
)
def test_a_checksum_line_is_accepted_exactly_if_sha256sum_accepts_it(listed_model: Path, line: str) -> None:
    expected = hashlib.sha256((listed_model / WEIGHTS).read_bytes()).hexdigest()
    written = line.format(sum=expected, upper=expected.upper(), zeros="0" * 64, name=WEIGHTS, directory=listed_model)
    (listed_model / CHECKSUMS).write_text(f"{written}\n", newline="")
    checked = subprocess.run(["sha256sum", "--check", CHECKSUMS], cwd=listed_model, capture_output=True, check=False)
    try:
        ours = listed_checksum(listed_model, WEIGHTS)
    except InvalidWeights:
        ours = None
    assert (ours == expected) == (checked.returncode == 0)


def test_an_escaped_file_name_is_found_in_the_checksum_list(tmp_path: Path) -> None:
    name = "a\\b\nc.safetensors"
    (tmp_path / name).write_bytes(b"weights")
    made = subprocess.run(["sha256sum", name], cwd=tmp_path, capture_output=True, check=True).stdout
    (tmp_path / CHECKSUMS).write_bytes(made)
    assert listed_checksum(tmp_path, name) == hashlib.sha256(b"weights").hexdigest()


def test_a_file_in_the_hub_cache_is_verified_against_its_blob_name(tmp_path: Path) -> None:
    blob = tmp_path / hashlib.sha256(b"weights").hexdigest()
    blob.write_bytes(b"weights")
    link = tmp_path / WEIGHTS
    link.symlink_to(blob)
    expected = blob_checksum(link)
    assert expected == blob.name
    require_intact(link, expected)
    blob.write_bytes(b"weighty")
    with pytest.raises(InvalidWeights, match="is damaged"):
        require_intact(link, expected)


def test_a_blob_linked_to_shared_storage_is_verified_against_its_own_name(tmp_path: Path) -> None:
    """The shared file is named by its Xet hash, which is not the SHA-256 of its content."""
    shared, blob, file = tmp_path / ("b" * 64), tmp_path / "blobs" / hashlib.sha256(b"weights").hexdigest(), tmp_path / WEIGHTS
    blob.parent.mkdir()
    shared.write_bytes(b"weights")
    blob.symlink_to(Path("..", shared.name))
    file.symlink_to(Path("blobs", blob.name))
    expected = blob_checksum(file)
    assert expected == blob.name
    require_intact(file, expected)


def test_a_blob_named_by_a_git_hash_has_no_checksum(tmp_path: Path) -> None:
    (tmp_path / ("a" * 40)).write_bytes(b"{}")
    assert blob_checksum(tmp_path / ("a" * 40)) is None


def test_verifying_a_missing_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(InvalidWeights, match="cannot read"):
        require_intact(tmp_path / WEIGHTS, "a" * 64)


@pytest.mark.parametrize("directory", [toy_model.TARGET, toy_model.DRAFTER], ids=lambda path: path.name)
def test_the_bundled_models_match_their_checksums(directory: Path) -> None:
    expected = checksums.listed_checksum(directory, WEIGHTS)
    assert expected is not None
    require_intact(directory / WEIGHTS, expected)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_checksum_list_is_read_in_utf8_or_utf16_and_comments_are_skipped(tmp_path: Path, encoding: str) -> None:
    lines = [f"{'a' * 64}  módel.gguf", f"#{'b' * 64}  módel.gguf", f"# SHA256 (old.gguf) = {'c' * 64}", ""]
    (tmp_path / "SHA256SUMS").write_bytes("\r\n".join(lines).encode(encoding))
    assert listed_checksum(tmp_path, "módel.gguf") == "a" * 64
    with pytest.raises(InvalidWeights, match="has no line for old"):
        listed_checksum(tmp_path, "old.gguf")
