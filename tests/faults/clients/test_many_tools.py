"""An agent with hundreds of tools calls the last one through two nodes, under their whole grammar."""

from pathlib import Path

import httpx
import pytest

from dsd_client.chat import request
from dsd_client.gateway.app import AppState, create_app
from dsd_client.gateway.protocol.inference import MAX_TOOLS
from tests.client.chat.many_tools import realistic_tools
from tests.faults.clients.isolated_gateway import API_KEY, scripted_gateway
from tests.faults.clients.published_templates import TRL, published_templates
from tests.faults.clients.scripted_model import CHAT_TEMPLATE, call, call_in_qwen_format

pytestmark = [pytest.mark.usefixtures("smollm2", "quiet"), pytest.mark.faults("agents")]

QUESTION = "When is high tide?"
READ = {"name": "read", "parameters": {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}}


@pytest.mark.parametrize("is_qwen", [False, True], ids=["JSON", "Qwen3.8"])
async def test_the_last_of_many_tools_is_called(is_qwen: bool, tmp_path: Path, pytestconfig, monkeypatch) -> None:
    template, step = CHAT_TEMPLATE, call(QUESTION, "read", {"path": "tides.txt"})
    if is_qwen:
        template = published_templates(TRL, pytestconfig.cache)["qwen3_8"]
        step = call_in_qwen_format(QUESTION, "read", "path", "tides.txt")
    # The prompt has only the tools' names. Their descriptions would take minutes to prefill.
    template = template.replace("tool | tojson", "tool.function.name")
    async with scripted_gateway([step], tmp_path, template) as gateway:
        transport = httpx.ASGITransport(create_app(AppState(gateway.gateway)))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost", headers={"x-api-key": API_KEY}) as http:

            async def ask(count: int) -> None:
                functions = [*(tool["function"] for tool in realistic_tools(count - 1)), READ]
                tools = [{**function, "input_schema": function["parameters"]} for function in functions]
                body = {"messages": [{"role": "user", "content": QUESTION}], "tools": tools, "thinking": {"type": "adaptive"}}
                response = await http.post("/v1/messages", json={**body, "max_tokens": 64})
                assert response.status_code == 200, response.text
                used = response.json()["content"][-1]
                assert (used["name"], used["input"]) == ("read", {"path": "tides.txt"})

            await ask(309)
            await ask(MAX_TOOLS)
            monkeypatch.delattr(request, "constrain_tools")  # A list that was sent before needs no new grammar.
            await ask(309)
