"""The messages of `dsd use` about a model before any machine downloads it."""

import asyncio
import threading

from dsd_core.errors import OutOfCapacity, UnsupportedModel
from dsd_engine.loader import shared_models
from dsd_launcher.transfer import percent
from dsd_node.switching.requests import Step
from tests.conftest import eventually
from tests.engine.weights.gguf import real_sizes
from tests.node.switching.swarm import LARGE, SMALL, started

__all__ = ["started"]


async def test_an_unknown_or_unlisted_architecture_is_named(started, tmp_path):
    settings, shapes = real_sizes.attention(2048, 16, 16, 128)
    settings["feed_forward_length"] = 8192
    layers = [shapes | real_sizes.mlp(2048, 8192) | real_sizes.norms(2048, "attn", "ffn")] * 2
    unknown = real_sizes.write_header(tmp_path / "new.gguf", "new", 256, settings, layers)
    unlisted = real_sizes.write_header(tmp_path / "xverse.gguf", "xverse", 256, settings, layers)
    async with started(others=()) as swarm:
        report = await swarm.use(str(unknown))
        assert (report.exit_code, "unknown model architecture: 'new'" in report.detail) == (UnsupportedModel.exit_code, True)
        report = await swarm.use(str(unlisted))
        assert report.exit_code == OutOfCapacity.exit_code
        assert report.detail.endswith("(xverse is untested, so one machine must hold all of it)")
        assert swarm.loads("desktop") == [SMALL]


async def test_hashing_shows_its_progress_while_the_founder_serves(started, monkeypatch):
    may_finish = threading.Event()

    def stalling_halfway(model, name, on_chunk, **options):
        if model.name == LARGE:
            on_chunk(50)
            may_finish.wait(60)
        return shared_models.make_offer(model, name, on_chunk, **options)

    async with started() as swarm:
        monkeypatch.setattr("dsd_node.sharing.offers.make_offer", stalling_halfway)
        try:
            switching = asyncio.create_task(swarm.use(LARGE))
            await eventually(lambda: (report := swarm.report) and percent(report.loaded_bytes, report.total_bytes) == 50)
            assert "hashing the weights" in swarm.report.detail
            assert await swarm.answer(SMALL)
        finally:
            may_finish.set()
        assert (await switching).step == Step.DONE
