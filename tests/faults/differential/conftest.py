"""HTTP clients for Ollama, llama-server and a gateway. The gateway serves the models from the store that Ollama has written."""

import hashlib
from contextlib import closing

import httpx
import pytest
import pytest_asyncio

from dsd_client.cli.emulation.local_swarm import LocalSwarm, spans
from dsd_engine.llama_cpp.embeddings.source import ModelSource, provide
from dsd_engine.loader.embedding_catalogue import DEFAULT_EMBEDDER
from testbed.reference.portable_file import write_portable
from tests.client.gateway.conftest import served
from tests.faults.clients.installation import cached
from tests.faults.differential.model import CONTEXT, GO_TEMPLATE, write_chat_model
from tests.faults.differential.servers import MAX_SECONDS, PACKAGES, PORT, conda_install, isolated_server
from tests.swarm_client import swarm_client

shared = pytest_asyncio.fixture(scope="session", loop_scope="session")


@pytest.fixture(scope="session")
def programs(pytestconfig):
    return {name: cached(conda_install, [package], pytestconfig.cache) / "env/bin" / name for name, package in PACKAGES.items()}


@pytest.fixture(scope="session")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    embedder = provide(ModelSource(DEFAULT_EMBEDDER, may_download=True), lambda *_: None)
    with closing(embedder.lease):
        write_portable(embedder.path, folder / "coral.gguf")
    return {"kelp": write_chat_model(folder / "kelp.gguf"), "coral": folder / "coral.gguf"}


@pytest.fixture(scope="session")
def store(tmp_path_factory):
    return str(tmp_path_factory.mktemp("store"))


@shared
async def ollama(programs, files, store, tmp_path_factory):
    home = tmp_path_factory.mktemp("ollama")
    settings = {"OLLAMA_MODELS": store, "OLLAMA_NO_CLOUD": "1", "OLLAMA_CONTEXT_LENGTH": str(CONTEXT)}
    async with isolated_server(home, programs["ollama"], "serve", **settings) as http:
        for name, path in files.items():
            digest = f"sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}"
            (await http.post(f"/api/blobs/{digest}", content=path.read_bytes())).raise_for_status()
            body = {"model": name, "files": {"model.gguf": digest}, "parameters": {"num_thread": 1}, "stream": False}
            created = await http.post("/api/create", json=body | ({"template": GO_TEMPLATE} if name == "kelp" else {}))
            assert created.json() == {"status": "success"}
        (await http.post("/api/generate", json={"model": "kelp"})).raise_for_status()
        yield http


@shared
async def llama_servers(programs, files, tmp_path_factory):
    """A server for each model."""

    def server(name, *options):
        common = "--model", files[name], "--alias", name, "--port", str(PORT), "--threads", "1", "--parallel", "1", "--offline"
        return isolated_server(tmp_path_factory.mktemp(name), programs["llama-server"], *common, *options)

    async with server("kelp", "--ctx-size", str(CONTEXT)) as chat, server("coral", "--embeddings") as embedder:
        yield {"kelp": chat, "coral": embedder}


@shared
async def dsd(ollama, store):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OLLAMA_MODELS", store)
        async with (
            LocalSwarm("ollama:kelp", spans(1, 1), threads=1) as swarm,
            swarm_client(swarm.joins, "ollama:kelp", "none") as client,
            served(client) as gateway,
            httpx.AsyncClient(base_url=gateway.url, timeout=MAX_SECONDS, limits=httpx.Limits(), trust_env=False) as http,
        ):
            yield http
