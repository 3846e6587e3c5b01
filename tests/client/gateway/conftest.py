"""A gateway before a swarm of this process, behind a real socket, and OpenAI's own client to ask it."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import httpx
import pytest
import pytest_asyncio
from openai import AsyncOpenAI

from dsd_client.gateway.app import AppState
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.server import serve
from dsd_client.swarm.client import SwarmClient
from dsd_core.network.http_server import listen
from tests.client.gateway.scripted import KEY, Scripted, ScriptedClient, scripted_model
from tests.conftest import InProcessSwarm, TinyModel, swarm_of
from tests.swarm_client import swarm_client

OWNER_KEY = "0123456789abcdef"


class ServedGateway:
    """Where a gateway listens, and what it is."""

    def __init__(self, state: AppState, url: str) -> None:
        self.state = state
        self.gateway = state.gateway
        self.url = url
        self.page_url = f"{url}/#owner={OWNER_KEY}" if self.gateway.config.controls else url

    @property
    def model(self) -> str:
        return self.gateway.model

    def openai(self, api_key: str = "none", **options: Any) -> AsyncOpenAI:
        return AsyncOpenAI(base_url=f"{self.url}/v1", api_key=api_key, max_retries=0, **options)


Serving = Callable[..., AbstractAsyncContextManager[ServedGateway]]


@asynccontextmanager
async def served(client: SwarmClient, **config: Any) -> AsyncIterator[ServedGateway]:
    """A gateway that serves until the block ends."""
    state = AppState(Gateway(client, GatewayConfig(**{"owner_key": lambda: OWNER_KEY} | config)))
    with listen("127.0.0.1", 0) as listener:
        serving = asyncio.create_task(serve(state, listener))
        try:
            yield ServedGateway(state, f"http://127.0.0.1:{listener.getsockname()[1]}")
        finally:
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def client(two_stages: InProcessSwarm, target: TinyModel, drafter: TinyModel) -> AsyncIterator[SwarmClient]:
    async with swarm_client(two_stages.addresses, str(target), str(drafter)) as opened:
        yield opened


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def served_gateway(client: SwarmClient) -> AsyncIterator[ServedGateway]:
    async with served(client, max_new_tokens=24) as gateway:
        yield gateway


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def openai(served_gateway: ServedGateway) -> AsyncIterator[AsyncOpenAI]:
    async with served_gateway.openai() as opened:
        yield opened


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def scripted(quiet: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Scripted]:
    model = scripted_model(tmp_path_factory.mktemp("scripted"))
    async with (
        swarm_of(model, keep_seconds=600.0) as swarm,
        ScriptedClient(swarm.addresses, str(model), "none") as client,
        served(client, api_key=KEY) as gateway,
        httpx.AsyncClient(base_url=gateway.url, headers={"x-api-key": KEY}, timeout=60) as http,
    ):
        yield Scripted(client, gateway, http, swarm)


@pytest.fixture(scope="session")
def model(served_gateway: ServedGateway) -> str:
    return served_gateway.model


@pytest.fixture
def far() -> None:
    """Override the parent folder's fixture, so that these tests run the speculation controller unpatched."""
