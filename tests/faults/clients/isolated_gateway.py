"""A gateway to two node processes, which serves clients in a network namespace."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from dsd_client.cli.emulation.local_swarm import LocalSwarm, spans
from dsd_client.gateway.app import AppState
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.server import serve
from tests.faults.clients.namespace import Namespace, loopback_namespace
from tests.faults.clients.scripted_model import CHAT_TEMPLATE, CONTEXT_TOKENS, LAYERS, Step, save_scripted_model
from tests.swarm_client import swarm_client

API_KEY = "key-of-the-tests"
MIN_CACHED_SHARE = 0.9


@dataclass(frozen=True)
class IsolatedGateway:
    gateway: Gateway
    namespace: Namespace

    @property
    def url(self) -> str:
        """The gateway's address within the namespace."""
        return self.namespace.url

    @property
    def model(self) -> str:
        return self.gateway.model

    def samples(self, metric: str) -> list[Sample]:
        """Return the current samples of one of the gateway's Prometheus metrics."""
        families = text_string_to_metric_families(self.gateway.metrics.exposition().decode())
        return [sample for family in families for sample in family.samples if sample.name == metric]

    def total(self, metric: str) -> int:
        return int(sum(sample.value for sample in self.samples(metric)))

    def requests_in_flight(self) -> int:
        return self.total("dsd_gateway_running_answers") + self.total("dsd_gateway_waiting_answers")

    def statuses(self) -> set[tuple[str, int]]:
        """Return the (route, status) pairs of all responses so far. Clients retry or ignore some errors in silence."""
        return {(sample.labels["path"], int(sample.labels["status"])) for sample in self.samples("dsd_gateway_requests_total")}


@asynccontextmanager
async def isolated_gateway(model: str, layers: int, **config: Any) -> AsyncIterator[IsolatedGateway]:
    """Serve `model` from two nodes with prefix caching. By default the gateway requires API_KEY."""
    with loopback_namespace() as namespace:
        async with (
            LocalSwarm(model, spans(layers, 2), threads=1, options=[["--prefix-cache-minutes", "30"]] * 2) as swarm,
            swarm_client(swarm.joins, model) as client,
        ):
            gateway = Gateway(client, GatewayConfig(**{"api_key": API_KEY} | config))
            serving = asyncio.create_task(serve(AppState(gateway), namespace.listener))
            try:
                yield IsolatedGateway(gateway, namespace)
            finally:
                serving.cancel()
                await asyncio.gather(serving, return_exceptions=True)


@asynccontextmanager
async def scripted_gateway(
    script: Sequence[Step], directory: Path, template: str = CHAT_TEMPLATE, context: int = CONTEXT_TOKENS, **config: Any
) -> AsyncIterator[IsolatedGateway]:
    """Serve a model that follows `script`, and keep its files under `directory`."""
    save_scripted_model(script, directory / "scripted", template, context)
    async with isolated_gateway(str(directory / "scripted"), LAYERS, **config) as gateway:
        yield gateway


@dataclass(frozen=True)
class PromptUsage:
    """The size of one request's prompt and of its cached prefix, as the client reports them."""

    prompt_tokens: int
    cached_tokens: int


def assert_prompts_are_cached(usages: Sequence[PromptUsage]) -> None:
    """Check that each request of a conversation found the prompt of the one before it in the prefix cache."""
    assert len(usages) > 1
    for before, after in pairwise(usages):
        print(f"{after.cached_tokens} tokens cached after a prompt of {before.prompt_tokens}")
        assert MIN_CACHED_SHARE * before.prompt_tokens <= after.cached_tokens < after.prompt_tokens
