"""Fills a machine's cache with what an earlier `dsd up` would have left there: the drafter, and the hashes of the weights."""

from pathlib import Path
from unittest.mock import patch

from huggingface_hub import constants

from dsd_engine.loader.find import find_model
from dsd_engine.loader.shared_models import make_offer
from dsd_engine.loader.siblings import drafter_for
from dsd_engine.weights.sharing import hashing
from testbed.emulation.virtual_gpu.hollow_downloads import hash_of_zeros
from testbed.emulation.virtual_gpu.hollow_model import MODELS
from testbed.emulation.virtual_gpu.machine import Machine
from testbed.emulation.virtual_gpu.rig import Rig


def cache_drafter(rig: Rig, model: Path, machine: Machine) -> None:
    """Put a hollow drafter where the hub's client would have stored the one that DSD chooses."""
    drafter = next((each.drafter for name, each in MODELS.items() if model.name.startswith(name)), "")
    if drafter and not machine.hub_cache.exists() and (sibling := drafter_for(find_model(str(model)))):
        repository, _, quantisation = sibling.partition(":")
        directory, commit = machine.hub_cache / f"models--{repository.replace('/', '--')}", "0" * 40
        for part in ("refs", f"snapshots/{commit}"):
            (directory / part).mkdir(parents=True)
        (directory / "refs/main").write_text(commit)
        (directory / f"snapshots/{commit}/{drafter}-{quantisation}.gguf").symlink_to(rig.model(drafter))


def cache_hashes(model: Path, machine: Machine) -> None:
    """Record the hashes of a hollow target without reading it. Hashing its zeros would take each node minutes."""
    with (
        patch.object(constants, "HF_HOME", machine.environment["HF_HOME"]),
        patch.object(hashing, "hash_chunk", lambda file, start, count: hash_of_zeros(count)),
    ):
        make_offer(find_model(str(model)), None, lambda percent: None, with_head=True)
