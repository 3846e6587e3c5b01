"""Stored layers serve from a disk that cannot be written, and every failure to write has a remedy that suits it."""

import errno
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from huggingface_hub import constants

from dsd_core.errors import ModelNotFound, StorageFull, UsageError
from dsd_core.network.identity import Identity
from dsd_core.system.storage_errors import cannot_store
from dsd_engine.llama_cpp.model import write_vocabulary
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.hub.errors import hub_errors, not_cached
from dsd_engine.weights.retention.lease import Lease
from dsd_launcher.__main__ import cli as launcher
from tests.engine.weights.gguf.test_span_links import fetched, local, remote, span  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="not applicable: it needs modes, mounts and symbolic links")


@contextmanager
def read_only(folder):
    """Root ignores modes, so it needs a mount."""
    commands = ["chmod", "-R", "a-w", folder], ["chmod", "-R", "u+w", folder]
    if os.geteuid() == 0:
        commands = ["mount", "--bind", "-o", "ro", folder, folder], ["umount", "--lazy", folder]
    if subprocess.run(commands[0], capture_output=True).returncode:
        pytest.skip("root cannot mount here")
    try:
        yield
    finally:
        subprocess.run(commands[1], check=True)


@pytest.fixture(params=["the same folder", "a copy", "a copy without lock files"])
def store(request, monkeypatch):
    """Return the function that gives the folder to serve from, once the layers are stored."""

    def move():
        if request.param != "the same folder":
            ignore = shutil.ignore_patterns("*.lock", "*.served") if "without" in request.param else None
            copy = shutil.copytree(constants.HF_HOME, f"{constants.HF_HOME}-copy", ignore=ignore, copy_function=shutil.copy)
            shutil.rmtree(constants.HF_HOME)
            monkeypatch.setattr(constants, "HF_HOME", copy)
        return constants.HF_HOME

    return move


def test_stored_layers_serve_in_any_span_without_a_write(remote, store, fetched):
    remote.download(range(2))
    remote.download(range(3))
    expected = {layers: span(remote, layers) for layers in (range(2), range(3))}
    with read_only(store()):
        fetched.clear()
        assert {layers: span(remote, layers) for layers in expected} == expected
        assert span(remote, range(2), may_link=False) == expected[range(2)]
        assert span(remote, range(1, 3))
        assert fetched == []
        with pytest.raises(StorageFull, match=r"^layers 0:4 cannot be stored .*; (mount the disk for|check its owner)"):
            remote.download(range(4))


def test_damaged_layers_on_a_read_only_disk_are_not_served(remote):
    file, lease = remote.span_file(range(3))
    lease.close()
    tensor = span_files.places_in(file.path)["blk.1.attn_q.weight"].tensor
    with file.path.open("r+b") as stored:
        stored.seek(tensor.start)
        stored.write(b"damage")
    with read_only(constants.HF_HOME):
        for layers in (range(3), range(1, 2)):
            with pytest.raises(StorageFull):
                span(remote, layers)


def test_a_reader_without_write_access_still_keeps_others_from_deleting(tmp_path):
    (lock := tmp_path / "0-4.served").touch()
    with read_only(tmp_path):
        lease = Lease.take_to_read(lock, alone=False)
    assert Lease.is_held(lock)
    lease.close()
    assert not Lease.is_held(lock)


def test_a_link_to_a_drive_that_is_away_is_named_with_its_target(remote, tmp_path, monkeypatch):
    (link := tmp_path / "models").symlink_to(tmp_path / "unplugged" / "models")
    monkeypatch.setattr(constants, "HF_HOME", str(link))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(link / "hub"))

    def download():
        with hub_errors("a/b", "config.json"):
            os.makedirs(Path(constants.HF_HUB_CACHE, "models--a--b"), exist_ok=True)

    def start_offline():
        raise not_cached("a/b")

    for attempt in (lambda: remote.download(range(2)), lambda: write_vocabulary(remote.weights), download, start_offline):
        with pytest.raises((StorageFull, ModelNotFound), match=r"is a link to .*unplugged/models, .*; connect its drive"):
            attempt()


@pytest.mark.parametrize("below", ["", "home"])
def test_a_data_directory_on_a_drive_that_is_away_is_named_with_its_target(tmp_path, below):
    (link := tmp_path / "data").symlink_to(tmp_path / "unplugged")
    expected = r"data is a link to .*unplugged, which is missing; connect its drive"
    with pytest.raises(UsageError, match=expected):
        Identity.load_or_create(link / below)
    with pytest.raises(UsageError, match=expected):
        launcher.main(["up", f"--data-dir={link / below}"], standalone_mode=False)


@pytest.mark.parametrize(
    ("number", "folder", "remedy"),
    [
        (errno.ENOSPC, "", "free disk space"),
        (errno.EDQUOT, "", "free disk space"),
        (errno.EROFS, "", "mount the disk for writing"),
        (errno.EACCES, "", "check its owner"),
        (errno.EACCES, "unmounted", "connect its drive"),
        (errno.ENOTDIR, "", "move that file away"),
        (errno.EIO, "", "check that the disk is connected"),
    ],
)
def test_only_a_full_disk_is_called_full(tmp_path, number, folder, remedy):
    assert cannot_store("it", tmp_path / folder, OSError(number, os.strerror(number))).remedy.startswith(remedy)
