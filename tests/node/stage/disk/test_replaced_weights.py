"""No prefix cache answers from replaced weights, even if the edit escapes the fingerprint."""

import shutil
from dataclasses import replace

import pytest

from dsd_client.swarm.session import prefix_lookup
from dsd_core.network.transport import Secure
from dsd_engine.loader.find import find_model
from dsd_engine.pytorch.model import resolve
from dsd_engine.weights.gguf.hub import HubFiles
from dsd_engine.weights.hub.safetensors_header import read_header
from tests.engine.weights.gguf.hub import CHECKPOINT, serving
from tests.node.stage.disk.restarts import real_nodes
from tests.swarm_client import swarm_client

PROMPT = [1 + 7 * index % 300 for index in range(300)]
WEIGHTS = "model.safetensors"
BACKENDS = {"PyTorch": "", "llama.cpp": ":F32"}


@pytest.fixture(autouse=True)
def short_prompts_are_looked_up(monkeypatch):
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)


def edit_first_layer(directory):
    """Zero a part of a tensor that the fingerprint does not sample."""
    shape, path = resolve(str(directory)).shape, directory / WEIGHTS
    with path.open("r+b") as file:
        file.seek(read_header(path)["model.layers.0.mlp.down_proj.weight"].start)
        file.write(bytes(2048))
    assert resolve(str(directory)).shape == shape


async def ask(client, **options):
    """Return the cached tokens of a request, and the log-probabilities of its answer."""
    result = await client.generate(PROMPT, max_new_tokens=4, logprobs=1, **options)
    return result.stats.cached_tokens, [token.log_prob for token in result.tokens]


@pytest.mark.faults("gguf")
@pytest.mark.parametrize(
    ("backend", "spans"),
    [
        ("PyTorch", ["0:4"]),
        pytest.param("llama.cpp", ["0:4"], marks=pytest.mark.faults("gguf")),
        pytest.param("PyTorch", ["0:2", "2:4"], marks=pytest.mark.faults("failover")),
        pytest.param("llama.cpp", ["0:2", "2:4"], marks=pytest.mark.faults("gguf")),
    ],
    ids=str,
)
async def test_the_disk_cache_misses_after_the_first_stages_weights_are_replaced(target, tmp_path, backend, spans):
    copies = {span: shutil.copytree(target.directory, tmp_path / f"model-{span[0]}") for span in spans}
    models = {span: f"{directory}{BACKENDS[backend]}" for span, directory in copies.items()}
    async with real_nodes(tmp_path, models) as (_, client):
        _, before = await ask(client)
    edit_first_layer(copies[spans[0]])
    async with real_nodes(tmp_path, models) as (_, client):
        cached_tokens, after = await ask(client)
    assert cached_tokens == 0
    assert after != pytest.approx(before, abs=0.05)
    async with real_nodes(tmp_path, models) as (_, client):
        assert await ask(client) == (len(PROMPT) - 1, pytest.approx(after, abs=0.02))


async def test_a_later_stage_and_a_client_that_keep_running_forget_the_replaced_weights(target, tmp_path, new_swarm):
    copy, keys = replace(target, directory=shutil.copytree(target.directory, tmp_path / "copy")), tmp_path / "keys"
    first = await new_swarm.start(copy, range(2), transport=Secure.from_data_dir(keys), keep_seconds=600.0)
    await new_swarm.start(target, range(2, 4), keep_seconds=600.0)
    async with swarm_client(new_swarm.addresses, str(target), "none", data_dir=tmp_path / "client", audit=None) as client:
        _, before = await ask(client)
        await first.kill()
        edit_first_layer(copy.directory)
        port = int(first.address.rpartition(":")[2])
        await new_swarm.start(copy, range(2), transport=Secure.from_data_dir(keys), port=port, keep_seconds=600.0)
        cached_tokens, after = await ask(client)
        assert cached_tokens == 0
        assert after != pytest.approx(before, abs=0.05)
        assert await ask(client) == (len(PROMPT) - 1, pytest.approx(after, abs=1e-3))


@pytest.fixture
def hub(target, tmp_path, monkeypatch):
    with serving(shutil.copytree(target.directory, tmp_path / "repository"), tmp_path / "home", monkeypatch) as hub:
        yield hub


@pytest.mark.parametrize("backend", BACKENDS)
def test_the_id_of_hub_weights_follows_the_commit_and_a_file_replaced_in_the_download_cache(hub, tmp_path, backend):
    name = CHECKPOINT + BACKENDS[backend]
    original = find_model(name)
    resolve(CHECKPOINT).repository.fetch(WEIGHTS)
    assert find_model(name).weights_id == original.weights_id == original.revision

    edited = shutil.copytree(hub.directory, tmp_path / "edited")
    edit_first_layer(edited)
    cached = HubFiles.find(CHECKPOINT, original.revision).snapshot / WEIGHTS
    cached.unlink()
    shutil.copyfile(edited / WEIGHTS, cached)
    models = [original, find_model(name), find_model(f"{name}@{hub.upload(edited)}")]
    assert len({model.shape for model in models}) == 1
    assert len({model.weights_id for model in models}) == 3


