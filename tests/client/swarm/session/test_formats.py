"""Sessions whose format of hidden states follows the links, on a small Q8_0 model. The links' bandwidths are made up."""

import re
from dataclasses import dataclass, replace

import numpy as np
import pytest
import pytest_asyncio

from dsd_client import SamplingParams
from dsd_client.cli.commands.generate import summary
from dsd_client.swarm.peers import transfer
from dsd_core.errors import DsdError
from dsd_core.wire.activations import Activations
from dsd_engine.loader.find import find_model
from dsd_node.stage import compression
from dsd_node.stage.bandwidth import BandwidthMeter
from tests.conftest import InProcessSwarm, build_model, save
from tests.swarm_client import swarm_client

MODEL = "dsd-embedded:Q8_0"
SPANS = (range(3), range(3, 6), range(6, 8))
PROMPT = [100 + index % 50 for index in range(150)]
SLOW, FAST = 10e3, 100e6


@dataclass
class Named:
    name: str
    dtype: str = "auto"

    @property
    def source(self):
        return find_model(self.name)

    def runtime(self):
        return self.source.runtime("cpu", self.dtype)


@pytest.fixture
def bandwidths(monkeypatch):
    """The bytes per second that every stage has measured to each peer."""
    measured = {}
    monkeypatch.setattr(BandwidthMeter, "bandwidths", property(lambda _: measured))
    return measured


@pytest.fixture
def sent(monkeypatch):
    """The formats that stages have encoded."""
    formats, compress = set(), compression.compress
    monkeypatch.setattr(compression, "compress", lambda hidden, each: formats.add(each) or compress(hidden, each))
    return formats


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def swarm():
    started = InProcessSwarm()
    for span in SPANS:
        await started.start(Named(MODEL), span, keep_seconds=600.0)
    yield started
    await started.stop()


@pytest.fixture
def nodes(swarm, bandwidths):
    bandwidths |= {node.peer: SLOW for node in swarm.nodes}
    return swarm.nodes


async def ask(nodes, model=MODEL, **options):
    """Return the result of a new client, whose identity and tags are those of earlier ones with the same data directory."""
    async with swarm_client([node.address for node in nodes], model, "none", audit=None, **options) as client:
        return await client.generate(PROMPT, max_new_tokens=8)


@pytest.mark.faults("sessions")
async def test_only_the_slow_hop_is_compressed_and_stats_and_status_say_so(nodes, bandwidths, sent):
    bandwidths[nodes[1].peer] = FAST
    async with swarm_client([node.address for node in nodes], MODEL, "ngram", audit=None) as client:
        results = [await client.generate(PROMPT, max_new_tokens=8, speculation=mode) for mode in ("off", "streaming")]
        assert [peer.activations for peer in await client.peers()] == ["fp32", "rot8", "fp32"]
    assert [result.stats.activations for result in results] == [("fp32", "rot8")] * 2
    assert sent == {"fp32", "rot8"}
    assert "fp32/rot8 activations" in summary(results[0].stats)


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("reason", ["--activations fp32", "--deterministic"])
async def test_one_stage_keeps_the_whole_pipeline_uncompressed(nodes, sent, monkeypatch, reason):
    service = nodes[1].service
    if reason == "--activations fp32":
        monkeypatch.setattr(service, "_activations", lambda: Activations.FP32)
    else:
        monkeypatch.setattr(service, "_is_deterministic", True)
    assert (await ask(nodes)).stats.activations == ("fp32", "fp32")
    assert sent == {"fp32"}


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("damage", ["an infinity", "a short row"])
async def test_a_damaged_row_on_a_compressed_hop_gives_a_typed_error_and_no_token(nodes, monkeypatch, caplog, damage):
    """One attempt may miss the cause: gRPC overwrites a stream's status if a write fails at the same moment."""
    compress = compression.compress
    caplog.set_level("DEBUG", "dsd_client.swarm.session.lane_source")

    def damaged(hidden, activations):
        if damage == "an infinity":
            return compress(replace(hidden, data=np.float32("inf").tobytes() + bytes(hidden.data)[4:]), activations)
        tensor = compress(hidden, activations)
        tensor.data = tensor.data[:-1]
        return tensor

    with monkeypatch.context() as patched:
        patched.setattr(compression, "compress", damaged)
        cause = r"hidden states (hold NaN|have \d+ bytes)"
        with pytest.raises(DsdError, match=f"{cause}|in the middle of a message") as raised:
            await ask(nodes, timeout=1)
    attempts = [record.getMessage() for record in caplog.records if record.name.startswith("dsd_client.")]
    assert any(re.search(cause, reported) for reported in (*attempts, str(raised.value)))
    assert len((await ask(nodes)).tokens) == 8


@pytest.mark.faults("sessions")
@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
async def test_pytorch_stages_compress_on_a_slow_link(new_swarm, bandwidths, tokenizer, tmp_path, monkeypatch, dtype):
    name = str(save(build_model("qwen3", len(tokenizer), hidden_size=512), tokenizer, tmp_path))
    model = Named(name, dtype)
    started = [await new_swarm.start(model, span) for span in (range(2), range(2, model.source.shape.num_layers))]

    async def format_at(bandwidth):
        bandwidths[started[1].peer] = bandwidth
        result = await ask(started, name)
        assert len(result.tokens) == 8
        return result.stats.activations[0]

    assert [await format_at(SLOW), await format_at(FAST)] == ["rot8", "fp32"]
    service = started[0].service
    with monkeypatch.context() as patched:
        patched.setattr(service, "_activations", lambda: Activations.FP32)
        assert await format_at(SLOW) == "fp32"
    description = service.describe(started[1].peer)
    description.weight_bits = 0
    monkeypatch.setattr(service, "describe", lambda *_: description)
    assert await format_at(SLOW) == "fp32"


@pytest.mark.faults("sessions")
async def test_the_unquantised_toy_model_is_never_compressed(new_swarm, bandwidths, sent):
    started = [await new_swarm.start(Named("dsd-embedded:F16"), span) for span in (range(4), range(4, 8))]
    bandwidths[started[1].peer] = SLOW
    assert (await ask(started, "dsd-embedded:F16")).stats.activations == ("fp32",)
    assert sent == {"fp32"}


@pytest.mark.faults("sessions")
async def test_a_prefix_stays_cached_when_the_estimate_wavers_and_the_client_restarts(nodes, bandwidths, tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_client.swarm.session.prefix_lookup.CACHE_LOOKUP_MIN_TOKENS", 1)
    found = []
    for bandwidth in (FAST, SLOW, FAST):
        bandwidths |= dict.fromkeys(bandwidths, bandwidth)
        stats = (await ask(nodes, data_dir=tmp_path)).stats
        found.append((stats.activations[0], stats.cached_tokens >= 128))
    assert found == [("fp32", False), ("rot8", True), ("fp32", True)]


@pytest.mark.faults("sessions")
async def test_an_exact_session_never_continues_a_compressed_prefix(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_client.swarm.session.prefix_lookup.CACHE_LOOKUP_MIN_TOKENS", 1)
    await ask(nodes, data_dir=tmp_path)
    monkeypatch.setattr(nodes[0].service, "_activations", lambda: Activations.FP32)
    assert [(await ask(nodes, data_dir=tmp_path)).stats.cached_tokens >= 128 for _ in range(2)] == [False, True]


@pytest.mark.faults("sessions")
async def test_audits_pass_between_the_coarsest_format_and_an_uncompressed_stage(nodes, new_swarm, sent, monkeypatch):
    monkeypatch.setattr(transfer, "coarsest_format", lambda *_, **__: Activations.ROT4)
    whole = await new_swarm.start(Named(MODEL), range(8))
    async with swarm_client([node.address for node in (*nodes, whole)], MODEL, "none", audit=1.0) as client:
        sampling = SamplingParams(temperature=1.0, top_k=20, seed=1)
        await client.generate("Tom has 3 apples and", max_new_tokens=48, sampling=sampling)
        await client._shared.auditor._claims.join()
        assert client._shared.auditor.blocks_passed == client._shared.auditor.blocks_checked > 0
    assert "rot4" in sent
