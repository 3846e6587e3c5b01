"""A drawn picture through `dsd-client serve` to SmolVLM with real weights, on two nodes."""

import asyncio
import json

import httpx

from dsd_client.cli.emulation.local_swarm import LocalSwarm, spans
from testbed.pictures import picture
from tests.end_to_end.conftest import commands
from tests.faults.images.test_api_images import APIS, answer, part
from tests.faults.images.test_smolvlm import LAYERS, MODEL, TWO_TILES, smolvlm

__all__ = ["commands", "smolvlm"]


async def test_every_api_reads_the_text_in_a_picture(smolvlm, commands):
    async with LocalSwarm(MODEL, spans(LAYERS, 2), threads=1, options=[("--keep", "10")] * 2) as swarm:
        options = f"--join={swarm.joins[0]}", f"--join={swarm.joins[1]}", f"--image-max-tokens={TWO_TILES}"
        gateway = commands.start("dsd-client", "serve", *options, "--port=0", "--json")
        url = json.loads(await asyncio.to_thread(gateway.stdout.readline))["url"]
        async with httpx.AsyncClient(base_url=url, timeout=200) as http:
            assert (await http.get("/v1/models")).json()["data"][0]["capabilities"]["vision"]
            for api in APIS:
                content = [part(api, picture(0)), {"type": "text", "text": "Read the text."}]
                text, tokens = await answer(http, api, [{"role": "user", "content": content}])
                assert "hello" in text.lower()
                assert TWO_TILES < tokens < 2 * TWO_TILES
