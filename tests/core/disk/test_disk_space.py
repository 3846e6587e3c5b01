"""The view of what DSD stores, `dsd rm`, and the limits of the small caches."""

import json
import os
import time

import pytest
from click.testing import CliRunner
from huggingface_hub import constants

from dsd_core.backends.find import find_model
from dsd_core.disk import sweeping
from dsd_core.disk.stored_models import remove_model, root, stored_models
from dsd_core.errors import ModelNotFound, UsageError
from dsd_core.gguf import span_files
from dsd_core.gguf.lease import Lease
from dsd_core.gguf.span_files import NAME_FILE
from dsd_launcher.__main__ import cli
from tests.core.gguf.small_model import write_model

QWEN = "Qwen/Qwen3-8B-GGUF"
DAY = 24 * 3600


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "hf"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hf" / "hub"))


def written(path, nbytes=10, days_ago=0):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(os.urandom(nbytes))
    os.utime(path, (time.time() - days_ago * DAY,) * 2)
    return path


def store(folder, name=None, nbytes=8192):
    folder = span_files.root() / folder
    written(folder / "0-4.gguf.incomplete", nbytes)
    written(folder / "0-4.lock", 0)
    if name:
        (folder / NAME_FILE).write_text(name)
    return folder


def dsd(*arguments):
    return CliRunner().invoke(cli, arguments, catch_exceptions=False).stdout


def test_removing_a_local_model_frees_its_layers_and_keeps_the_users_file(tmp_path):
    file = write_model(tmp_path / "mine.gguf")
    content = file.read_bytes()
    folder = store("a-b", str(file))
    (folder / "link.gguf").symlink_to(file)
    assert "freed" in dsd("rm", "mine.gguf")
    assert (stored_models(), file.read_bytes()) == ([], content)
    with pytest.raises(ModelNotFound, match="your own"):
        remove_model(str(file))


def test_layers_that_a_node_stores_are_listed_under_the_models_name(tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_launcher.models._own_memory", lambda setup: (0, 0))
    find_model("dsd-embedded:Q8_0").runtime("cpu").download(range(2))
    [listed] = json.loads(dsd("models", "--json", f"--data-dir={tmp_path}"))["disk"]["models"]
    assert (listed["name"], listed["is_in_use"]) == ("dsd-embedded:Q8_0", False)
    assert listed["size_bytes"] > 100_000


def test_a_checkpoint_in_the_hub_cache_is_listed_by_its_repository():
    store("a-b", f"/cache/hub/models--org--tiny-1B/snapshots/{'c' * 40}:Q8_0")
    assert [model.name for model in stored_models()] == ["org/tiny-1B:Q8_0"]


def test_layers_in_use_are_kept_whole():
    idle, served = store("a-b", f"{QWEN}:Q4_K_M"), store("a-mtp-b", f"{QWEN}:Q4_K_M")
    lease = Lease.take(served / "0-4.served", alone=False)
    assert [model.is_in_use for model in stored_models()] == [True]
    with pytest.raises(UsageError, match=r"in use.*dsd down"):
        remove_model("qwen3-8b")
    assert (idle / "0-4.gguf.incomplete").exists()
    lease.close()
    assert remove_model("qwen3-8b")[0].size_bytes >= 2 * 8192
    assert list(span_files.root().iterdir()) == []


def test_a_name_selects_exactly_one_model():
    store("a-b", f"{QWEN}:Q4_K_M"), store("c-d", f"{QWEN}:Q8_0"), store("0123456789abcdef-e")
    with pytest.raises(UsageError, match="name one of them"):
        remove_model(QWEN)
    for name in ("..", "", "*", f"{QWEN}:Q8"):
        with pytest.raises(ModelNotFound):
            remove_model(name)
    remove_model("qwen3-8b:Q8_0"), remove_model("0123456789ab")
    assert [model.name for model in stored_models()] == [f"{QWEN}:Q4_K_M"]


def test_small_caches_lose_what_is_old_and_then_what_exceeds_the_budget(monkeypatch):
    monkeypatch.setattr(sweeping, "MAX_BYTES", 25)
    files = [written(root() / folder / "file", days_ago=days) for folder, days in (("commits/c", 91), ("hashes", 3))]
    files += [written(root() / folder / "file", days_ago=days) for folder, days in (("shared", 2), ("vocabularies", 1))]
    sweeping.sweep_if_due()
    assert [file.exists() for file in files] == [False, False, True, True]


def test_old_headers_stay_while_layers_of_their_time_do():
    header, older = written(root() / "shared" / "a", days_ago=201), written(root() / "shared" / "b", days_ago=300)
    written(store("a-b") / "0-4.gguf", days_ago=200)
    sweeping.sweep_if_due()
    assert (header.exists(), older.exists()) == (True, False)


def test_the_projectors_and_partial_downloads_of_an_earlier_release_expire():
    store("a-b")
    old = [written(root() / path, days_ago=31) for path in ("shared/ab.gguf", "shared/.0f", "projectors/edge0/x/0-1.gguf")]
    recent = written(root() / "shared" / ".1f", days_ago=1)
    sweeping.sweep_if_due()
    assert ([path.exists() for path in old], recent.exists()) == ([False] * 3, True)


def test_an_abandoned_download_expires_without_any_further_download():
    folder = store("a-b")
    written(folder / "0-4.lock", 0, days_ago=31)
    sweeping.sweep_if_due()
    assert not (folder / "0-4.gguf.incomplete").exists()
