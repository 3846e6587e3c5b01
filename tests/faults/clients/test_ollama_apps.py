"""Apps that are set up for Ollama do their whole job, in a namespace with only loopback.

The apps and the embedding model are real. The chat model is scripted: it answers only once NOTE has reached its prompt.
"""

from pathlib import Path

import pytest
import pytest_asyncio

from tests.faults.clients.installation import cached, uv_install
from tests.faults.clients.isolated_gateway import scripted_gateway
from tests.faults.clients.scripted_model import Step, answer, call

pytestmark = pytest.mark.faults("clients")

PROGRAMS = Path(__file__).parent / "programs"
LIBRARIES = ["langchain-ollama==1.2.0", "litellm==1.115.1", "mem0ai==2.2.1"]
OPEN_WEBUI = ["open-webui==0.12.4"]
OFFLINE = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "MEM0_TELEMETRY": "False", "ANONYMIZED_TELEMETRY": "False"}
MODEL, QUESTION, NOTE, ANSWER = "tides", "When is high tide?", "High tide: 06:42", "At eighteen minutes to seven."
REMARK, MEMORY = "I always sail then.", "Mia sails at high tide"
SCRIPT = [
    call(QUESTION, "tides", {"port": "Dover"}),
    answer(NOTE, ANSWER),
    Step(REMARK, ['{"memory": [{"text": "', MEMORY + '"}]}']),
]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def gateway(smollm2, quiet, tmp_path_factory):
    async with scripted_gateway(SCRIPT, tmp_path_factory.mktemp("model"), api_key=None, aliases=[MODEL]) as running:
        yield running


@pytest.fixture
def run(gateway, pytestconfig, tmp_path):
    async def last_line(packages, program, text=NOTE):
        python = cached(uv_install, packages, pytestconfig.cache) / "bin" / "python"
        command = python, PROGRAMS / program, gateway.url, MODEL, QUESTION, text
        printed = await gateway.namespace.run(*command, home=tmp_path, env=OFFLINE)
        assert {each for each in gateway.statuses() if each[1] != 200} == set()
        return printed.splitlines()[-1]

    return last_line


def embedding_requests(gateway):
    return sum(each.value for each in gateway.samples("dsd_gateway_requests_total") if each.labels["path"].endswith("/embed"))


async def test_langchain_checks_its_models_and_answers_from_2500_chunks(run):
    assert await run(LIBRARIES, "index_with_langchain.py") == ANSWER


async def test_mem0_extracts_stores_and_finds_a_memory(run):
    assert await run(LIBRARIES, "remember_with_mem0.py", f"{QUESTION} {NOTE} {REMARK}") == MEMORY


async def test_litellm_detects_tool_calling_and_finishes_a_round_trip(run):
    assert await run(LIBRARIES, "call_tools_with_litellm.py") == ANSWER


async def test_open_webui_answers_from_an_uploaded_document(run, gateway):
    before = embedding_requests(gateway)
    assert await run(OPEN_WEBUI, "upload_to_open_webui.py") == ANSWER
    assert embedding_requests(gateway) - before > 300
