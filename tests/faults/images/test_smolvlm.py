"""SmolVLM with real weights, converted on load, on two node processes."""

import sys

import pytest

from dsd_client import SamplingParams, image_part
from dsd_client.cli.emulation.local_swarm import LocalSwarm, spans
from dsd_core.errors import ModelNotFound
from dsd_engine.loader.find import find_model
from dsd_engine.weights.hub.remote import download_checkpoint
from testbed.pictures import picture
from testbed.processes import run_to_end
from tests.client.chats import chat_answer
from tests.swarm_client import swarm_client

MODEL, LAYERS = "HuggingFaceTB/SmolVLM-256M-Instruct", 30
TWO_TILES = 128

BLOCKING = f"""
import sys
from dsd_client import SamplingParams, SyncClient, image_part
content = [image_part(sys.argv[1]), {{"type": "text", "text": "What does the sign say?"}}]
with SyncClient(sys.argv[2:], image_max_tokens={TWO_TILES}) as client:
    print(client.chat([{{"role": "user", "content": content}}], sampling=SamplingParams(), max_new_tokens=12).text)
"""


@pytest.fixture(scope="session")
def smolvlm():
    """Download the model, since the processes that tests start are offline."""
    try:
        find_model(MODEL)
        download_checkpoint(MODEL)
    except ModelNotFound as error:
        pytest.skip(str(error))


async def test_both_sdks_get_a_description_of_a_picture_from_two_nodes(smolvlm, tmp_path):
    async with LocalSwarm(MODEL, spans(LAYERS, 2), threads=1, options=[("--keep", "10")] * 2) as swarm:
        async with swarm_client(swarm.joins, image_max_tokens=TWO_TILES) as client:
            messages = [{"role": "user", "content": [image_part(picture(0)), {"type": "text", "text": "Read the text."}]}]
            first = await chat_answer(client, messages, sampling=SamplingParams(), max_new_tokens=12)
            messages += [first.message, {"role": "user", "content": "What color is the circle?"}]
            second = await chat_answer(client, messages, sampling=SamplingParams(), max_new_tokens=12)
            assert client.images.encoded_tiles == 2
        assert "hello" in first.text.lower()
        assert "red" in second.text.lower()
        assert second.result.stats.bytes_sent < first.result.stats.bytes_sent / 50

        (tmp_path / "sign.png").write_bytes(picture(1))
        command = sys.executable, "-c", BLOCKING, str(tmp_path / "sign.png"), *swarm.joins
        assert "stop" in (await run_to_end(*command)).stdout.lower()
