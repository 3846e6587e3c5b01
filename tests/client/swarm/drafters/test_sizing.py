"""A client without a node changes the size of its draft model, against a hub on loopback."""

import asyncio
import logging
import threading
from types import SimpleNamespace

import pytest

from dsd_client.swarm.drafters import sizing
from dsd_client.swarm.drafters.choice import draft_model_in
from dsd_client.swarm.peers.stage import CPU_SALT
from dsd_core.network.cpu_tag import gpu_tags
from dsd_core.planning.drafter_choice import Round, choose_draft_model
from dsd_core.planning.memory.hardware import GPU_BYTES_PER_SECOND, Gpu, Hardware
from dsd_engine.loader import drafter_download, siblings
from dsd_engine.loader.drafter_download import download_drafter
from dsd_engine.loader.siblings import LargerSibling, Sibling
from dsd_engine.weights.hub.names import HubName
from tests.client.swarm.drafters.test_auto_drafter import hub  # noqa: F401
from tests.conftest import END, eventually
from tests.core.planning.test_drafter_choice import FAMILY
from tests.engine.weights.gguf.hub import CHECKPOINT, REPOSITORY
from tests.engine.weights.gguf.small_model import write_model
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("sessions")

SMALL, LARGER = f"{CHECKPOINT}:Q8_0", f"{REPOSITORY}:Q4_0"
LAN, OCEAN = Round(0.04, 0.002), Round(0.18, 0.14)


@pytest.fixture
def world(hub, one_stage, target, monkeypatch):  # noqa: F811
    """A family of two sizes, and a pipeline across an ocean."""
    write_model(hub.directory / "larger-Q4_0.gguf")
    state = SimpleNamespace(round=OCEAN, free_bytes=8e9, downloads=[], may_finish=threading.Event(), hub=hub)
    state.client = lambda drafter: swarm_client(one_stage.addresses, str(target), drafter)
    state.may_finish.set()

    def download(name, on_progress=None):
        """Hold the larger size back until it may finish."""
        if str(name) == LARGER:
            state.downloads.append(name)
            while not state.may_finish.wait(0.01):
                on_progress(0, 1)
        return download_drafter(name, on_progress)

    def load(model, *arguments, load=sizing.load_drafter, **options):
        """Load the small size under either name, since only that has the target's tokens."""
        return load(sizing.cached_drafter(HubName.parse(SMALL)), *arguments, **options)

    download_drafter(HubName.parse(SMALL))
    monkeypatch.setattr(siblings, "SIBLINGS", [Sibling((END, 0), 1, 8, CHECKPOINT, SMALL, 0.68)])
    monkeypatch.setattr(siblings, "LARGER_SIBLINGS", {CHECKPOINT: LargerSibling(1, 8, LARGER, 1.12, 0)})
    monkeypatch.setattr(siblings, "llama_cpp_has_gpu", lambda: True)
    monkeypatch.setattr(drafter_download, "download_drafter", download)
    monkeypatch.setattr("dsd_client.swarm.drafters.auto.load_drafter", load)
    monkeypatch.setattr(sizing, "load_drafter", load)
    monkeypatch.setattr(sizing, "round_of", lambda _: state.round)
    monkeypatch.setattr(sizing, "_drafting_device", lambda _: (GPU_BYTES_PER_SECOND, state.free_bytes))
    monkeypatch.setattr(sizing, "REVIEW_SECONDS", 0)
    return state


async def drafter_of_an_answer(client, target):
    result = await client.generate([5, 6], max_new_tokens=6, speculation="blocking", lookahead=2)
    target.greedy([5, 6], 6).assert_same(result.token_ids)
    return result.stats.drafter.removesuffix(" and ngram")


async def test_the_first_answer_does_not_wait_for_the_larger_model_and_later_ones_use_it(world, target):
    world.may_finish.clear()
    async with world.client("auto") as client:
        await eventually(lambda: world.downloads)
        assert await drafter_of_an_answer(client, target) == SMALL
        world.may_finish.set()
        await eventually(lambda: client.drafter_name == LARGER)
        assert await drafter_of_an_answer(client, target) == LARGER
    requests = world.hub.lookups + world.hub.requests
    async with world.client(None) as client:
        assert client.drafter_name == LARGER
    assert world.hub.lookups + world.hub.requests == requests


async def test_a_running_session_keeps_the_model_that_is_replaced(world):
    world.may_finish.clear()
    async with world.client("auto") as client:
        worker = draft_model_in(client._drafter)._span.process
        async with client.conversation(positions=32):
            world.may_finish.set()
            await eventually(lambda: client.drafter_name == LARGER)
            await asyncio.sleep(0.1)
            assert not worker.ended
        await eventually(lambda: worker.ended)


async def test_closing_the_client_stops_the_download(world):
    world.may_finish.clear()
    async with world.client("auto"):
        await eventually(lambda: world.downloads)
    await asyncio.sleep(0.1)
    world.may_finish.set()
    await asyncio.sleep(0.3)
    assert sizing.cached_drafter(HubName.parse(LARGER)) is None


async def test_a_pipeline_that_comes_near_and_goes_again_downloads_nothing_twice(world, target):
    async with world.client("auto") as client:
        for world.round, name in ((OCEAN, LARGER), (LAN, SMALL), (OCEAN, LARGER)):
            await drafter_of_an_answer(client, target)
            await eventually(lambda name=name: client.drafter_name == name)
    assert len(world.downloads) == 1


@pytest.mark.parametrize("reason", ["LAN", "memory", "not asked", "named", "recommended"])
async def test_the_larger_model_is_not_downloaded_without_need_memory_or_leave(world, target, reason, monkeypatch):
    world.round = LAN if reason == "LAN" else OCEAN
    world.free_bytes = 1e9 if reason == "memory" else 8e9
    if reason == "recommended":
        monkeypatch.setattr("dsd_client.swarm.peers.roster.Roster.recommended_drafter", lambda *_: SMALL)
    async with world.client({"not asked": None, "named": SMALL}.get(reason, "auto")) as client:
        await drafter_of_an_answer(client, target)
        await asyncio.sleep(0.3)
        assert (client.drafter_name, world.downloads) == (SMALL, [])


@pytest.mark.parametrize("fault", ["offline", "too large"])
async def test_the_small_model_goes_on_if_the_larger_cannot_be_downloaded(world, target, fault, monkeypatch, caplog):
    caplog.set_level(logging.INFO, sizing.__name__)
    world.may_finish.clear()
    async with world.client("auto") as client:
        requests = world.hub.lookups + world.hub.requests
        if fault == "offline":
            monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        else:
            monkeypatch.setattr(drafter_download, "MAX_DRAFTER_BYTES", 1000)
        world.may_finish.set()
        await eventually(lambda: f"continuing with {SMALL}" in caplog.text)
        assert (await drafter_of_an_answer(client, target), len(world.downloads)) == (SMALL, 1)
    assert fault != "offline" or world.hub.lookups + world.hub.requests == requests


@pytest.mark.parametrize(
    ("gpus", "stage_device", "size"),
    [
        ((Gpu("cuda", 8 << 30),), "cuda:1", "1.5B"),
        ((Gpu("cuda", 8 << 30),), "cuda", "0.5B"),
        ((Gpu("vulkan", 8 << 30, dedicated=0),), "cpu", "0.5B"),
        ((), "cpu", "0.5B"),
    ],
    ids=["own card", "a stage's card", "integrated", "CPU"],
)
def test_only_a_fast_gpu_that_no_stage_needs_takes_the_larger_model(gpus, stage_device, size, monkeypatch):
    machine = SimpleNamespace(hardware=lambda: Hardware(32 << 30, gpus))
    monkeypatch.setattr(sizing.MachineMemory, "probe", lambda _: machine)
    stage = SimpleNamespace(description=SimpleNamespace(gpu_tags=gpu_tags(CPU_SALT, stage_device)))
    assert choose_draft_model(FAMILY, OCEAN, *sizing._drafting_device([stage])).name == size
