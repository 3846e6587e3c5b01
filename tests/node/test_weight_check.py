"""A node checks its weights when a client reports a failed audit, but not as often as any caller likes."""

import asyncio
import shutil

import pytest

from dsd_core.errors import InvalidWeights
from dsd_core.system.tasks import cancel_all
from dsd_engine.loader.damage import find_damage
from dsd_engine.pytorch.model import resolve
from dsd_engine.weights.hub import checksums
from dsd_node.weight_check import WeightCheck
from testbed.checksums import write_checksums


async def test_a_flood_of_reports_causes_one_check():
    check, checks = WeightCheck(), []
    assert not await check.is_damaged()  # No span is loaded.
    watching = asyncio.create_task(check.until_damaged(checks.append))
    await asyncio.sleep(0.01)
    for _ in range(3):
        assert not any(await asyncio.gather(*(check.is_damaged() for _ in range(50))))
    await cancel_all([watching])
    assert len(checks) == 1


def test_damage_that_leaves_the_stamp_unchanged_is_found_and_then_refused_at_a_start(target, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(checksums, "file_stamp", lambda _: "unchanged")
    monkeypatch.setattr(checksums, "MIN_REMEMBERED_BYTES", 0)
    monkeypatch.setattr(checksums, "STAMP_RESOLUTION_SECONDS", -1.0)
    directory = shutil.copytree(target.directory, tmp_path / "model")
    write_checksums(directory)
    model, path = resolve(str(directory)), min(directory.glob("*.safetensors"))
    published = checksums.sha256_of(path)
    checksums.require_intact(path, published)
    assert find_damage(model, (), {}, lambda _: None) is None

    path.write_bytes(path.read_bytes()[:-4] + b"flip")
    checksums.require_intact(path, published)
    damage = find_damage(model, (), {}, lambda _: None)
    assert (damage.is_repairable, damage.error.cause.startswith(f"{path} is damaged")) == (False, True)
    with pytest.raises(InvalidWeights):
        checksums.require_intact(path, published)
