"""The token and sampling settings in a model's files reach the stages."""

import json
from dataclasses import replace

import httpx

from dsd_client import SamplingParams
from tests.client.gateway.conftest import served
from tests.conftest import swarm_of
from tests.swarm_client import swarm_client


async def test_a_suppressed_token_is_never_generated(one_stage, target, other_files, prompt):
    async with swarm_client(one_stage.addresses, str(target), "none") as client:
        likeliest = (await client.generate(prompt, max_new_tokens=1)).token_ids[0]
    model = other_files(generation_config=json.dumps({"suppress_tokens": [likeliest]}))
    async with swarm_client(one_stage.addresses, str(model), "none") as client:
        for sampling in (None, SamplingParams(), SamplingParams(1.0, seed=1, logit_bias=((likeliest, 100.0), (7, 1.0)))):
            assert likeliest not in (await client.generate(prompt, max_new_tokens=6, sampling=sampling)).token_ids


async def test_a_reasoning_model_samples_unless_the_request_is_greedy(one_stage, other_files, prompt):
    model = other_files(generation_config="{}")
    (model / "chat_template.jinja").write_text("{{ messages }}<think>")
    async with swarm_client(one_stage.addresses, str(model), "none") as client, served(client) as gateway:
        texts = []
        for fields, sampling in (({}, SamplingParams(0.6, 0.95, 20, seed=3)), ({"temperature": 0}, SamplingParams())):
            body = {"model": gateway.model, "prompt": prompt, "max_tokens": 12, "seed": 3, **fields}
            async with httpx.AsyncClient() as http:
                texts.append((await http.post(f"{gateway.url}/v1/completions", json=body)).json()["choices"][0]["text"])
            assert texts[-1] == (await client.generate(prompt, max_new_tokens=12, sampling=sampling)).text
        assert texts[0] != texts[1]


async def test_an_html_token_is_generated_under_a_schema(target, other_files, prompt):
    file = json.loads((target.directory / "tokenizer.json").read_text("utf-8"))
    token = file["model"]["vocab"].pop("".join(file["model"]["merges"].pop()))  # The last merge makes room for the tag.
    file["added_tokens"].append({**file["added_tokens"][0], "id": token, "content": "<html>", "special": False})
    model = replace(target, directory=other_files(tokenizer=json.dumps(file)))
    sampling = SamplingParams(logit_bias=((token, 100.0),))
    async with swarm_of(model) as swarm, swarm_client(swarm.addresses, str(model), "none") as client:
        result = await client.generate(prompt, max_new_tokens=4, schema={"type": "string"}, sampling=sampling)
    assert result.text.endswith("<html><html>")
