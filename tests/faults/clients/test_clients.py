"""Third-party libraries and programs work with their default settings against a gateway that serves SmolLM2.

They are installed in separate environments, and connect only to this machine.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx
import pytest
import pytest_asyncio

from dsd_client.cli.emulation.local_swarm import LocalSwarm, spans
from dsd_client.gateway.protocol.inference import InferenceRequest
from testbed.processes import run_to_end, spawn_async
from tests.client.gateway.conftest import ServedGateway, served
from tests.faults.clients.installation import LOOPBACK_ONLY, TORCH, cached, npm_install, pip_install, uv_install
from tests.faults.clients.test_ollama_apps import OPEN_WEBUI
from tests.ports import free_port
from tests.scale import count
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("clients")

PROGRAMS = Path(__file__).parent / "programs"
PYTHON = sorted(path.stem.removeprefix("ask_with_") for path in PROGRAMS.glob("ask_with_*.py"))
LIBRARIES = [
    "instructor", "langchain-ollama", "langchain-openai", "litellm", "llm", "openai", "openai-agents",
    "pydantic-ai-slim[openai]",
]  # fmt: skip
NODE_LIBRARIES = ["ai@6", "@ai-sdk/openai@3", "zod@4"]
NEWEST_OPEN_WEBUI = ["open-webui", TORCH]
IS_NIGHT = bool(count(0, 0, 1))
QUIET = {"OPENAI_AGENTS_DISABLE_TRACING": "1", "LITELLM_LOCAL_MODEL_COST_MAP": "True", "LANGSMITH_TRACING": "false"}
"""Or they report to their makers, or ask them for prices."""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def gateway(smollm2: str) -> AsyncIterator[ServedGateway]:
    async with (
        LocalSwarm("smollm2", spans(30, 2), threads=1) as swarm,
        swarm_client(swarm.joins, "smollm2") as client,
        served(client) as opened,
    ):
        yield opened


def python_with(libraries: list[str], directory: Path) -> Path:
    pip_install(libraries, directory)
    return directory / "bin" / "python"


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return python_with(LIBRARIES, tmp_path_factory.mktemp("python"))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory in which node finds the libraries."""
    directory = tmp_path_factory.mktemp("node")
    npm_install(NODE_LIBRARIES, directory)
    return directory


@pytest.fixture(scope="module")
def open_webui_python(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The newest release with its own PyTorch takes minutes to install and to start, so only `make night` has that."""
    if IS_NIGHT:
        return python_with(NEWEST_OPEN_WEBUI, tmp_path_factory.mktemp("open-webui"))
    return cached(uv_install, OPEN_WEBUI, pytestconfig.cache) / "bin" / "python"


def loopback_environment(home: Path) -> dict[str, str]:
    """Return a client's variables. Debian's own `sitecustomize` hides one in site-packages, but not one on PYTHONPATH."""
    guard = home / "guard"
    guard.mkdir()
    (guard / "sitecustomize.py").write_text(LOOPBACK_ONLY)
    return {"PATH": os.environ["PATH"], "HOME": str(home), "PYTHONPATH": str(guard)}


async def run(*command: str | Path, home: Path) -> str:
    done = await run_to_end(*command, env=loopback_environment(home) | QUIET, stderr=asyncio.subprocess.STDOUT)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.parametrize("library", PYTHON)
async def test_each_python_library_works_with_the_gateway(
    python: Path, gateway: ServedGateway, library: str, tmp_path: Path
) -> None:
    await run(python, PROGRAMS / f"ask_with_{library}.py", f"{gateway.url}/v1", gateway.model, home=tmp_path)


async def test_the_langchain_example_prints_the_right_answer(python: Path, tmp_path: Path) -> None:
    async with (
        LocalSwarm("dsd-embedded", ["0:8"], threads=1) as swarm,
        swarm_client(swarm.joins, "dsd-embedded") as client,
        served(client) as toy,
    ):
        printed = await run(python, Path(__file__).parents[3] / "examples" / "chain.py", toy.url, home=tmp_path)
    assert printed.split()[-1] == "42", printed


async def test_the_vercel_ai_sdk_works_with_the_gateway(node: Path, gateway: ServedGateway, tmp_path: Path) -> None:
    script = node / "ask.mjs"  # beside what it imports
    script.write_text((PROGRAMS / "ask_with_ai.mjs").read_text())
    await run("node", script, f"{gateway.url}/v1", gateway.model, home=tmp_path)


@asynccontextmanager
async def open_webui(python: Path, url: str, directory: Path) -> AsyncIterator[httpx.AsyncClient]:
    """Open WebUI before the gateway at `url`, and a client to ask it as its page does."""
    environment = loopback_environment(directory) | {
        "DATA_DIR": str(directory), "OFFLINE_MODE": "True",
        "OPENAI_API_BASE_URL": f"{url}/v1", "OPENAI_API_KEY": "none", "ENABLE_OLLAMA_API": "False",
    }  # fmt: skip
    if not IS_NIGHT:  # Its own embedder needs PyTorch.
        environment |= {"RAG_EMBEDDING_ENGINE": "ollama", "RAG_EMBEDDING_MODEL": "all-minilm", "OLLAMA_BASE_URL": url}
    port, log = free_port(), directory / "log"
    command = [python.with_name("open-webui"), "serve", "--host", "127.0.0.1", "--port", str(port)]
    with log.open("wb") as said:
        async with (
            spawn_async(*command, cwd=directory, env=environment, stdout=said, stderr=said) as serving,
            httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=60) as page,
        ):
            while not await is_up(page):
                assert serving.returncode is None, log.read_text()
                await asyncio.sleep(0.5)
            yield page


async def is_up(page: httpx.AsyncClient) -> bool:
    try:
        return (await page.get("/health")).is_success
    except httpx.TransportError:
        return False


async def test_open_webui_lists_the_model_and_gets_an_answer(
    open_webui_python: Path, gateway: ServedGateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first user signs up and asks a question. Open WebUI sends all of its built-in tools with the request."""
    heard: list[InferenceRequest] = []
    prepare = gateway.gateway.prepare

    async def listen(request: InferenceRequest, caller: str = "") -> Any:
        heard.append(request)
        return await prepare(request, caller)

    monkeypatch.setattr(gateway.gateway, "prepare", listen)
    async with open_webui(open_webui_python, gateway.url, tmp_path) as page:

        async def said(method: str, path: str, **sent: Any) -> Any:
            return (await page.request(method, path, json=sent or None)).raise_for_status().json()

        user = await said("POST", "/api/v1/auths/signup", name="Mia", email="mia@example.org", password="open sesame")
        page.headers["Authorization"] = f"Bearer {user['token']}"
        assert gateway.model in [model["id"] for model in (await said("GET", "/api/models"))["data"]]
        answer_id = str(uuid4())
        question = {"id": str(uuid4()), "role": "user", "content": "Why is the sea salty?", "childrenIds": [answer_id]}
        asked = {"model": gateway.model, "stream": True, "session_id": "mia's", "id": answer_id, "parent_id": None}
        begun = await said("POST", "/api/chat/completions", **asked, user_message=question)
        answer: dict[str, Any] = {}
        while not answer.get("done"):
            await asyncio.sleep(1)
            kept = await said("GET", f"/api/v1/chats/{begun['chat_id']}")
            answer = kept["chat"]["history"]["messages"][answer_id]
    assert not answer.get("error"), answer
    assert "salt" in answer["content"]
    [request] = heard
    assert len(request.prompt.tools.tools) > 20
