"""Stages with different position scaling never share a cached prefix, although their weights are the same."""

from dataclasses import dataclass

import pytest

from dsd_client.swarm.session import prefix_lookup
from dsd_core.errors import Refused
from dsd_engine.loader.find import find_model
from tests.node.stage.disk.restarts import Machines
from tests.swarm_client import swarm_client

PROMPT = [1 + 7 * index % 300 for index in range(300)]
BACKENDS = pytest.mark.parametrize(
    "suffix", [pytest.param("", marks=pytest.mark.faults("sessions")), pytest.param(":F32", marks=pytest.mark.faults("gguf"))]
)


@dataclass
class Named:
    """Stands in for a `TinyModel`, whose name has no settings."""

    name: str

    def __str__(self):
        return self.name

    @property
    def source(self):
        return find_model(self.name)

    def runtime(self):
        return self.source.runtime("cpu")


@pytest.fixture(autouse=True)
def short_prompts_are_looked_up(monkeypatch):
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)


async def ask(client):
    """Return the cached tokens of a request, and the log-probabilities of its answer."""
    result = await client.generate(PROMPT, max_new_tokens=4, logprobs=1)
    return result.stats.cached_tokens, [token.log_prob for token in result.tokens]


@BACKENDS
async def test_the_disk_cache_misses_after_a_restart_with_another_factor(target, tmp_path, suffix):
    answers = []
    for settings in ("", "+yarn=4", "+yarn=2", "+yarn=2"):
        async with Machines(Named(f"{target}{suffix}{settings}"), [range(2), range(2, 4)], tmp_path).running() as client:
            answers.append(await ask(client))
    cached_tokens, (plain, fourfold, twofold, again) = zip(*answers, strict=True)
    assert cached_tokens == (0, 0, 0, len(PROMPT) - 1)
    assert plain != pytest.approx(fourfold, abs=0.02)
    assert again == pytest.approx(twofold, abs=0.02)


@BACKENDS
async def test_a_stage_keeps_its_prefix_in_memory_from_a_pipeline_with_another_factor(target, tmp_path, new_swarm, suffix):
    plain, scaled = Named(f"{target}{suffix}"), Named(f"{target}{suffix}+yarn=4")

    async def ask_for(model):  # One data directory has one index of the prefixes that stages keep.
        async with swarm_client(new_swarm.addresses, str(model), "none", data_dir=tmp_path, audit=None) as client:
            return await ask(client)

    for layers in (range(2), range(2, 4)):
        await new_swarm.start(plain, layers, keep_seconds=600.0)
    _, unscaled = await ask_for(plain)
    await new_swarm.start(scaled, range(2), keep_seconds=600.0)
    with pytest.raises(Refused, match="another --yarn"):
        await ask_for(scaled)
    await new_swarm.start(scaled, range(2, 4), keep_seconds=600.0)
    cached_tokens, log_probs = await ask_for(scaled)
    assert cached_tokens == 0
    assert log_probs != pytest.approx(unscaled, abs=0.02)
    assert await ask_for(plain) == (len(PROMPT) - 1, pytest.approx(unscaled, abs=0.02))
    assert await ask_for(scaled) == (len(PROMPT) - 1, pytest.approx(log_probs, abs=0.02))
