"""The view of what DSD stores, `dsd rm`, and the limits of the small caches."""

import json
import os
import shutil
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from huggingface_hub import constants

from dsd_core.errors import ModelNotFound, StorageFull, UsageError
from dsd_engine.loader.find import find_model
from dsd_engine.weights.disk import sweeping
from dsd_engine.weights.disk.stored_models import last_served, remove_model, root, stored_models
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.span_files import NAME_FILE
from dsd_engine.weights.retention.in_use import FileClaim
from dsd_engine.weights.retention.lease import Lease
from dsd_launcher.__main__ import cli
from tests.engine.weights.gguf.small_model import write_model

QWEN = "Qwen/Qwen3-8B-GGUF"
DAY = 24 * 3600
HASH = "a" * 64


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
    folder = span_files.root() / f"{folder}{'0' * 31}"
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
    (folder / "0-4.gguf").symlink_to(file)
    assert "freed" in dsd("rm", "mine.gguf")
    assert (stored_models(), file.read_bytes()) == ([], content)
    with pytest.raises(ModelNotFound, match="your own"):
        remove_model(str(file))


@pytest.mark.faults("core")
def test_layers_that_a_node_stores_are_listed_under_the_models_name(tmp_path):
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
    names = {f"commits/{'c' * 40}/files.json": 91, f"hashes/{HASH}": 3, f"shared/{HASH}": 2, f"vocabularies/{HASH}.gguf": 1}
    files = [written(root() / name, days_ago=days) for name, days in names.items()]
    sweeping.sweep_if_due()
    assert [file.exists() for file in files] == [False, False, True, True]


def test_old_headers_stay_while_layers_of_their_time_do():
    header, older = written(root() / "shared" / HASH, days_ago=201), written(root() / "shared" / ("b" * 64), days_ago=300)
    written(store("a-b") / "0-4.gguf", days_ago=200)
    sweeping.sweep_if_due()
    assert (header.exists(), older.exists()) == (True, False)


def test_the_projectors_and_partial_downloads_of_an_earlier_release_expire():
    store("a-b")
    names = f"shared/{HASH}.gguf", f"shared/.{'0f' * 16}", f"projectors/edge0-{'e' * 32}/0-0.gguf"
    old = [written(root() / name, days_ago=31) for name in names]
    recent = written(root() / "shared" / f".{'1f' * 16}", days_ago=1)
    sweeping.sweep_if_due()
    assert ([path.exists() for path in old], recent.exists()) == ([False] * 3, True)


def test_an_abandoned_download_expires_without_any_further_download():
    folder = store("a-b")
    written(folder / "0-4.lock", 0, days_ago=31)
    sweeping.sweep_if_due()
    assert not (folder / "0-4.gguf.incomplete").exists()


def served_by_a_stopped_node(folder, data_dir):
    record = last_served(str(data_dir), data_dir)
    record.note("layers", FileClaim([Lease.take(folder / "0-4.served", alone=False)]))
    record.close()
    return record


def test_the_sweep_applies_the_budget_and_spares_what_a_stopped_node_last_served(tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO", "dsd_engine.weights.retention")
    monkeypatch.setattr(span_files, "MAX_IDLE_BYTES", 0)
    served, unused = store("a-b", "served"), store("c-d")
    served_by_a_stopped_node(served, tmp_path)
    for lock in ("0-4.lock", "0-4.served"):
        written(served / lock, 0, days_ago=400)
    sweeping.sweep_if_due()
    assert ((served / "0-4.gguf.incomplete").exists(), unused.exists()) == (True, False)
    assert f"deleted {unused / '0-4.gguf.incomplete'} (8 KiB): unused layers may take" in caplog.text
    assert remove_model("served"), "its owner may still delete it"


def test_the_first_sweep_after_an_upgrade_spares_the_layers_of_a_node_without_a_record(monkeypatch):
    monkeypatch.setattr(span_files, "MAX_IDLE_BYTES", 0)
    folder = store("a-b")
    sweeping.sweep_if_due()
    assert (folder / "0-4.gguf.incomplete").exists()


@pytest.mark.parametrize(("days_ago", "is_kept"), [(29, True), (31, False)])
def test_the_record_of_a_node_without_its_data_directory_expires(tmp_path, days_ago, is_kept):
    folder = store("a-b")
    record = served_by_a_stopped_node(folder, tmp_path / "gone")
    for path in (folder / "0-4.lock", folder / "0-4.served"):
        written(path, 0, days_ago=40)
    os.utime(record.path, (time.time() - days_ago * DAY,) * 2)
    sweeping.sweep_if_due()
    assert (record.path.exists(), folder.exists()) == (is_kept, is_kept)


def test_a_record_of_version_1_keeps_its_spans_and_a_damaged_one_none():
    frozen = Path(__file__).parents[3] / "stored_formats" / "version_1" / "last-served.json"
    layers, drafter, other = store("a-b"), store("c-d"), store("e-f")
    shutil.copy(frozen, written(root() / "last-served" / f"{'1' * 32}.json"))
    for number, damaged in enumerate((b"", b"[]", b'{"data_dir": 1, "spans": 2}', b"\xff"), 2):
        written(root() / "last-served" / f"{str(number) * 32}.json").write_bytes(damaged)
    span_files.remove_stale(-1)
    assert [folder.exists() for folder in (layers, drafter, other)] == [True, True, False]


def test_a_download_makes_room_from_its_own_nodes_earlier_layers_but_not_from_another_nodes(tmp_path, monkeypatch):
    own, others = store("a-b", nbytes=1 << 23), store("c-d", nbytes=1 << 23)
    served_by_a_stopped_node(others, tmp_path / "other")
    served_by_a_stopped_node(own, tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(0, 0, 0 if own.exists() else 1 << 30))
    runtime = find_model("dsd-embedded:Q8_0").runtime("cpu")
    with pytest.raises(StorageFull, match="`dsd rm`"):
        runtime.download(range(2))
    restarted = last_served(str(tmp_path), tmp_path)
    runtime.download(range(2))
    restarted.close()
    assert (own.exists(), others.exists()) == (False, True)


def test_downloaded_layers_are_in_use_while_their_claim_is_kept():
    claim = find_model("dsd-embedded:Q8_0").runtime("cpu").download(range(2))
    with pytest.raises(UsageError, match="in use"):
        remove_model("dsd-embedded:Q8_0")
    del claim
    assert remove_model("dsd-embedded:Q8_0")


@pytest.mark.parametrize("linked", ["spans", "projectors", *sweeping.SMALL_CACHES])
def test_nothing_of_the_users_is_deleted_from_a_cache_folder_that_is_a_link(tmp_path, monkeypatch, linked):
    monkeypatch.setattr(span_files, "MAX_IDLE_BYTES", 0)
    monkeypatch.setattr(sweeping, "MAX_BYTES", 0)
    names = ["notes.json", "model.gguf", ".hidden"]
    names += [f"my-finetune/{name}" for name in ("model.gguf", "model.lock", "0-4.gguf", "0-4.lock", "name", "config.json")]
    own = [written(tmp_path / "mine" / name, days_ago=400) for name in names]
    (tmp_path / "mine" / "empty").mkdir()
    root().mkdir(parents=True)
    (root() / linked).symlink_to(tmp_path / "mine")
    folder = store("a-b", "stored")
    own.append(written(folder / "my-notes.txt", days_ago=400))
    served_by_a_stopped_node(folder, tmp_path)
    sweeping.sweep_if_due()
    assert [model.name for model in stored_models()] == ["stored"]
    with pytest.raises(ModelNotFound, match="my-finetune is your own" if linked == "spans" else "stores no layers"):
        remove_model("my-finetune")
    remove_model("stored")
    assert stored_models() == []
    assert all(path.exists() for path in (*own, tmp_path / "mine" / "empty"))
