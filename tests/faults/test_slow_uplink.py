"""Node processes on a link of 10 Mbit/s."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_client.swarm.client import SwarmClient
from dsd_core.address import Address
from dsd_core.wire.activations import Activations
from dsd_engine.weights import toy_model
from testbed.emulation.faulty_link import FaultyLink
from tests.swarm_client import swarm_client

pytestmark = [pytest.mark.faults("sessions"), pytest.mark.rotating]

TEN_MBITS = 1.25e6
DELAY_SECONDS = 0.01
MEASUREMENT_SECONDS = 60.0


def save_wide_model(directory: str, width: int) -> None:
    """Save a random two-layer model with the embedded tokenizer."""
    from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(toy_model.TARGET)
    narrow = {"intermediate_size": 16, "num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 16}
    config = AutoConfig.for_model(
        "llama", vocab_size=len(tokenizer), hidden_size=width, num_hidden_layers=2, max_position_embeddings=8192, **narrow
    )
    AutoModelForCausalLM.from_config(config).save_pretrained(directory)
    tokenizer.save_pretrained(directory)


@asynccontextmanager
async def slow_swarm(model: str, activations: Activations, bandwidth: float) -> AsyncIterator[LocalSwarm]:
    """Start two nodes behind links of `bandwidth` bytes per second."""
    first, second = (FaultyLink(delay=DELAY_SECONDS, bandwidth=bandwidth) for _ in range(2))
    async with first, second:
        options = [["--activations", activations.value], ["--join", str(first.address)]]
        for link, given in zip((first, second), options, strict=True):
            link.target = Address("127.0.0.2", link.address.port)
            given += ["--listen", str(link.target), "--announce", str(link.address)]
        async with LocalSwarm(model, ["0:1", "1:2"], threads=1, options=options) as swarm:
            yield swarm


async def measured_bandwidth(client: SwarmClient) -> float:
    """Wait until a node has measured its link, and return the bytes per second."""
    async with asyncio.timeout(MEASUREMENT_SECONDS):
        while True:
            for peer in await client.peers():
                if peer.uplink_bytes_per_second:
                    return peer.uplink_bytes_per_second
            await asyncio.sleep(0.5)


@pytest.mark.usefixtures("quiet")
async def test_a_swarm_measures_its_link_and_gives_the_same_text_in_every_mode(tmp_path):
    model, prompt = str(tmp_path), [100 + index % 50 for index in range(300)]
    save_wide_model(model, 1024)
    async with slow_swarm(model, Activations.ROT8, TEN_MBITS) as swarm, swarm_client(swarm.joins, model, "ngram") as client:
        assert await measured_bandwidth(client) == pytest.approx(TEN_MBITS, rel=0.5)
        assert [peer.activations for peer in await client.peers()] == ["rot8", "rot8"], "the second node adopts the format"
        modes = ("off", "blocking", "streaming")
        texts = [(await client.generate(prompt, max_new_tokens=24, speculation=mode)).token_ids for mode in modes]
    assert len(texts[0]) == 24
    assert texts[0] == texts[1] == texts[2]
