"""Node processes on a link of 10 Mbit/s, and compressed activations beside released peers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from dsd_client import Client
from dsd_client.emulation.link import Link
from dsd_client.emulation.local_swarm import LocalSwarm
from dsd_core import toy_model
from dsd_core.address import Address
from dsd_core.wire.activations import Activations
from tests.releases import ROOT, answer, node

pytestmark = [pytest.mark.faults("releases"), pytest.mark.rotating]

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
    first, second = (Link(delay=DELAY_SECONDS, bandwidth=bandwidth) for _ in range(2))
    async with first, second:
        options = [["--activations", activations.value], ["--join", str(first.address)]]
        for link, given in zip((first, second), options, strict=True):
            link.target = Address("127.0.0.2", link.address.port)
            given += ["--listen", str(link.target), "--announce", str(link.address)]
        async with LocalSwarm(model, ["0:1", "1:2"], threads=1, options=options) as swarm:
            yield swarm


async def measured_bandwidth(client: Client) -> float:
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
    async with slow_swarm(model, Activations.INT8, TEN_MBITS) as swarm, Client(swarm.joins, model, "ngram") as client:
        assert await measured_bandwidth(client) == pytest.approx(TEN_MBITS, rel=0.5)
        assert [peer.activations for peer in await client.peers()] == ["int8", "int8"], "the second node adopts the format"
        modes = ("off", "blocking", "streaming")
        texts = [(await client.generate(prompt, max_new_tokens=24, speculation=mode)).token_ids for mode in modes]
    assert len(texts[0]) == 24
    assert texts[0] == texts[1] == texts[2]


@pytest.mark.parametrize(
    ("released", "activations"), [("4dd0394", "int8"), ("a4d195b", "int8"), ("5111c3e3", "rot4")], indirect=["released"]
)
@pytest.mark.parametrize("is_new_first", [True, False], ids=["released last stage", "released first stage"])
def test_a_stage_older_than_a_format_gets_uncompressed_activations(released, activations, tmp_path, is_new_first):
    def start(is_new, *options):
        flags = ("--activations", activations) if is_new else ()
        return node(ROOT if is_new else released, tmp_path / str(is_new), *flags, *options)

    with node(released, tmp_path / "whole") as whole:
        expected = answer(released, tmp_path / "reference", whole)["token_ids"]
    with start(is_new_first, "--layers", "0:4") as seed, start(not is_new_first, "--layers", "4:8", "--join", seed):
        assert [answer(source, tmp_path / source.name, seed)["token_ids"] for source in (released, ROOT)] == [expected] * 2


@pytest.mark.parametrize("released", ["4ee3588"], indirect=True)
@pytest.mark.parametrize("is_new_first", [True, False], ids=["released last stage", "released first stage"])
def test_compressed_activations_pass_between_a_release_and_today(released, tmp_path, is_new_first):
    def tokens(first, last, home):
        with (
            node(first, home / "first", "--layers", "0:4", "--activations", "int8") as seed,
            node(last, home / "last", "--layers", "4:8", "--activations", "int8", "--join", seed),
        ):
            return answer(ROOT, home / "client", seed)["token_ids"]

    sources = (ROOT, released) if is_new_first else (released, ROOT)
    assert tokens(*sources, tmp_path / "mixed") == tokens(released, released, tmp_path / "released")


def test_a_released_client_uses_a_swarm_that_compresses(released, tmp_path):
    with node(released, tmp_path / "whole") as whole:
        expected = answer(released, tmp_path / "reference", whole)["token_ids"]
    with (
        node(ROOT, tmp_path / "first", "--layers", "0:4", "--activations", "int8") as seed,
        node(ROOT, tmp_path / "second", "--layers", "4:8", "--join", seed),
    ):
        assert answer(released, tmp_path / "client", seed)["token_ids"] == expected
