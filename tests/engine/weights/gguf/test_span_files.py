"""Span files on disk: made once, shared, checked, and removed."""

import errno
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import constants

from dsd_core.errors import InvalidWeights, StorageFull
from dsd_core.system.storage_errors import DiskShortage
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub import checksums
from dsd_engine.weights.retention.lease import Lease
from testbed.processes import KILL, spawn
from tests.engine.weights.gguf.small_model import write_model

SPAN = range(1, 3)


@pytest.fixture
def runtime(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> GgufRuntime:
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))
    model = find(str(write_model(tmp_path / "model.gguf")))
    assert model is not None
    return GgufRuntime(Device("cpu", "", CPU, 0, 0, 0), model.shape, model.weights, model.cutter)


def make(runtime: GgufRuntime, layers: range = SPAN) -> tuple[Path, Lease]:
    file, lease = runtime.span_file(layers)
    assert lease is not None
    return file.path, lease


@pytest.fixture
def copied(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Tensors that were read from the model."""
    names: list[str] = []
    pieces = Weights.pieces

    def counted(weights: Weights, name: str) -> Any:
        names.append(name)
        return pieces(weights, name)

    monkeypatch.setattr(Weights, "pieces", counted)
    return names


def test_a_span_file_is_built_once_and_removed_only_when_unused(runtime: GgufRuntime, copied: list[str]) -> None:
    path, lease = make(runtime)
    once = len(copied)
    again, other = make(runtime)
    assert (again, len(copied)) == (path, once)
    lease.close()
    span_files.remove_stale(0)
    assert path.exists()  # the other still serves it
    other.close()
    span_files.remove_stale(3600)
    assert path.exists()
    span_files.remove_stale(0)
    assert not path.parent.exists()


def test_a_span_files_size_matches_its_layers(runtime: GgufRuntime) -> None:
    file, lease = runtime.span_file(SPAN)
    assert lease is not None
    lease.close()
    size = runtime.size(10)
    assert size.span_bytes(SPAN) - size.buffers == 10 * file.position_bytes + file.weight_bytes - 4 * 64  # less the final norm
    assert 0 < file.path.stat().st_size - file.weight_bytes < 5000
    assert file.position_bytes == 2 * (2 * 16 * 2 * 2)


def test_a_whole_local_model_needs_no_copy(runtime: GgufRuntime, tmp_path: Path) -> None:
    file, lease = runtime.span_file(range(4))
    assert (file.path, lease) == (tmp_path / "model.gguf", None)


def test_only_the_damaged_tensor_is_copied_again(runtime: GgufRuntime, copied: list[str]) -> None:
    path, lease = make(runtime)
    lease.close()
    sound = path.read_bytes()
    path.write_bytes(sound[: len(sound) // 2] + bytes(100) + sound[len(sound) // 2 + 100 :])
    copied.clear()
    make(runtime)[1].close()
    assert (path.read_bytes(), len(copied)) == (sound, 1)


@pytest.mark.parametrize("damage", [lambda whole: whole[:-1], lambda whole: b"gguf" + whole[4:], lambda whole: b""])
def test_a_damaged_span_file_is_rebuilt(runtime: GgufRuntime, damage: Callable[[bytes], bytes]) -> None:
    path, lease = make(runtime)
    lease.close()
    sound = path.read_bytes()
    path.write_bytes(damage(sound))
    make(runtime)[1].close()
    assert path.read_bytes() == sound


def test_a_full_disk_is_an_error_and_evicts_nothing_if_eviction_would_not_help(
    runtime: GgufRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    idle, lease = make(runtime, range(1, 2))
    lease.close()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(10, 10, 0))  # type: ignore[attr-defined]
    with pytest.raises(
        StorageFull, match=r"^layers 1:3 cannot be stored in .*/spans \(\d+ bytes are needed and 0 are free\); free"
    ):
        make(runtime)
    assert list(span_files.root().rglob("*.gguf*")) == [idle]


def test_the_error_of_a_full_disk_tells_when_the_span_would_fit(runtime: GgufRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    def set_free(nbytes: int) -> None:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(10, 10, nbytes))  # type: ignore[attr-defined]

    set_free(0)
    with pytest.raises(StorageFull) as caught:
        make(runtime)
    shortage = DiskShortage.behind(caught.value)
    assert shortage
    set_free(shortage.needed_bytes - 1)
    assert not shortage.is_over()
    set_free(shortage.needed_bytes)
    assert shortage.is_over()
    path, lease = make(runtime)
    lease.close()
    assert path.exists()


def idle_spans(runtime: GgufRuntime, *spans: range) -> list[Path]:
    """Span files that were last used a minute apart, the first one longest ago."""
    paths = []
    for minutes, layers in enumerate(spans, -len(spans)):
        path, lease = make(runtime, layers)
        lease.close()
        for suffix in (".lock", ".served"):
            os.utime(path.with_suffix(suffix), (time.time() + 60 * minutes,) * 2)
        paths.append(path)
    return paths


def test_a_full_disk_evicts_only_the_oldest_spans_that_it_must(runtime: GgufRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    oldest, newer = idle_spans(runtime, range(1, 3), range(2, 3))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(0, 0, 0 if oldest.exists() else 1 << 30))
    make(runtime, range(1, 2))[1].close()
    assert (oldest.exists(), newer.exists()) == (False, True)


def test_unused_spans_are_kept_within_the_budget(runtime: GgufRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    served, lease = make(runtime, range(3))
    oldest, newer = idle_spans(runtime, range(1, 2), range(2, 3))
    span_files.enforce_budget()
    assert oldest.exists()
    monkeypatch.setattr(span_files, "MAX_IDLE_BYTES", newer.stat().st_size * 3 // 2)
    span_files.enforce_budget()
    assert [path.exists() for path in (served, oldest, newer)] == [True, False, True]
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(0, 0, newer.stat().st_size // 2))
    span_files.enforce_budget()
    assert [path.exists() for path in (served, newer)] == [True, False]
    lease.close()


def test_a_disk_that_fills_up_keeps_nothing_half_written(runtime: GgufRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    pieces = Weights.pieces

    def full_after_three(weights: Weights, name: str) -> Any:
        if name == "blk.1.attn_output.weight":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pieces(weights, name)

    with monkeypatch.context() as patch:
        patch.setattr(Weights, "pieces", full_after_three)
        with pytest.raises(StorageFull, match="No space left on device") as caught:
            make(runtime)
    assert "\n" not in str(caught.value)
    assert [path.suffix for path in span_files.root().rglob("*.*")] == [".lock"]
    path, lease = make(runtime)
    lease.close()
    assert path.exists()


def test_a_node_that_is_killed_leaves_no_lock(runtime: GgufRuntime) -> None:
    path, lease = make(runtime)
    lease.close()
    lock = path.with_suffix(".served")
    script = f"""if True:
        from pathlib import Path
        from dsd_engine.weights.retention.lease import Lease
        lease = Lease.take(Path({str(lock)!r}), alone=False)
        print("serving", flush=True)
        input()
    """
    with spawn([sys.executable, "-c", script], stop=KILL, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:
        assert node.stdout is not None
        assert node.stdout.readline() == "serving\n"
        span_files.remove_stale(0)
        assert path.exists()
    span_files.remove_stale(0)
    assert not path.exists()


def test_a_lease_is_exclusive_or_shared(tmp_path: Path) -> None:
    path = tmp_path / "folder" / "any.lock"
    together = [Lease.take(path, alone=False) for _ in range(2)]
    assert Lease.try_take(path) is None
    for lease in together:
        lease.close()
        lease.close()
    alone = Lease.try_take(path)
    assert alone is not None
    path.unlink()
    Lease.take(path, alone=True).close()  # its file was removed, so the old one guards nothing
    alone.close()


def test_a_restart_hashes_only_a_file_that_changed(runtime: GgufRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    path, lease = make(runtime)
    lease.close()
    hashed, verify = [], span_files._SpanBuilder._verify
    monkeypatch.setattr(span_files._SpanBuilder, "_verify", lambda *given: hashed.append(given) or verify(*given))
    sums = path.with_suffix(".sums")
    for change in (path.touch, lambda: sums.write_text(sums.read_text().partition("#")[0])):  # as earlier releases write it
        make(runtime)[1].close()
        assert not hashed
        change()
        make(runtime)[1].close()
        assert len(hashed) == 19
        hashed.clear()


def test_a_moved_span_reuses_intact_cached_layers(runtime: GgufRuntime, copied: list[str]) -> None:
    path, lease = make(runtime, range(2, 3))
    lease.close()
    expected = path.read_bytes()
    span_files.remove_stale(0)
    older, lease = make(runtime)
    lease.close()
    content = bytearray(older.read_bytes())
    content[-4000] ^= 1
    older.write_bytes(content)
    copied.clear()
    make(runtime, range(2, 3))[1].close()
    assert (path.read_bytes(), copied) == (expected, ["blk.2.ffn_down.weight"])


def test_a_verified_source_is_hashed_again_only_after_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(checksums, "MIN_REMEMBERED_BYTES", 0)
    path = write_model(tmp_path / "model.gguf")
    os.utime(path, (0, 0))
    expected = checksums.sha256_of(path)
    checksums.require_intact(path, expected)
    with monkeypatch.context() as patch:
        patch.delattr(checksums, "sha256_of")
        checksums.require_intact(path, expected)
    with pytest.raises(InvalidWeights, match="is damaged"):
        checksums.require_intact(write_model(path, seed=1), expected)
