"""One gateway serves all models of a swarm, and follows a switch. The nodes run in this process; their records are scripted."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import httpx
import pytest
import pytest_asyncio

from dsd_client.gateway.app import AppState
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.models import model_pool, model_router, waiting
from dsd_client.gateway.server import serve
from dsd_client.swarm.config import ClientConfig
from dsd_core.address import Address
from dsd_core.membership.orders import Order, OrderedModel
from dsd_core.membership.record import Capacity, Role, State
from dsd_core.network.http_server import listen
from dsd_core.network.identity import Identity
from dsd_core.system.tasks import in_background
from dsd_engine.weights.hub.names import announced_name
from dsd_node.limits.admission import AdmissionPhase
from dsd_node.membership.own_record import OwnRecord
from dsd_node.membership.swarm_membership import SwarmMembership
from tests.client.gateway.model_lists import chat_models
from tests.client.gateway.scripted import events_in
from tests.client.swarm.peers import test_discovery
from tests.client.swarm.peers.test_discovery import Members, members, named
from tests.conftest import LAYERS, build_model, build_tokenizer, eventually, save

__all__ = ["members"]

FOUNDER = Identity.ephemeral().peer_id
HELLO = [{"role": "user", "content": "hello"}]
REQUESTS = {
    "/v1/chat/completions": {"messages": HELLO, "max_tokens": 2},
    "/v1/completions": {"prompt": "the", "max_tokens": 2},
    "/v1/responses": {"input": "hello", "max_output_tokens": 16},
    "/v1/messages": {"messages": HELLO, "max_tokens": 2},
    "/completion": {"prompt": "the", "n_predict": 2},
}


@pytest.fixture(scope="module")
def models(quiet, tmp_path_factory):
    """Three models by name. Their vocabularies and context lengths differ."""
    found = {}
    for index, name in enumerate(("alpha", "beta", "gamma")):
        tokenizer = build_tokenizer()
        tokenizer.add_tokens([f"<{name}{number}>" for number in range(index)])
        model = build_model("llama", len(tokenizer), max_position_embeddings=256 + index)
        found[name] = save(model, tokenizer, tmp_path_factory.mktemp("models") / name)
    return found


class Nodes:
    """Starts one node for each model, and scripts the founder's order."""

    def __init__(self, members, models):
        self.members, self.models, self.by_model, self.order = members, models, {}, None

    def of(self, name):
        return Members(self.models[name], self.members.swarm, self.members.memberships, self.members.running)

    async def start(self, *names):
        for name in names:
            join = [node.address for node in self.members.swarm.nodes if not node.stopped]
            claims = named(self.of(name), self.models[name])
            self.by_model[name] = await self.of(name).start(range(LAYERS), join, claims=claims)

    def give_order(self, name):
        ordered = OrderedModel(name, self.models[name].source.manifest_hash)
        self.order = Order(FOUNDER, b"", self.order.sequence + 1 if self.order else 1, ordered)

    def announce(self, node_of, holding_of, state):
        node = self.by_model[node_of]
        holding = named(self.of(holding_of), self.models[holding_of])
        record = OwnRecord((Address.parse(node.address),), Role.TARGET, state, holding, Capacity(1000, 1000))
        self.members.memberships[self.members.swarm.nodes.index(node)].gossiper.announce(lambda: record)

    def begin_switch(self, old, new):
        """Do what a node does at the founder's order: refuse new sessions, and advertise the model that it will load."""
        self.give_order(new)
        self.by_model[old].service._admission.phase = AdmissionPhase.DRAINING
        self.announce(old, new, State.JOINING)

    @asynccontextmanager
    async def gateway(self, config=None, **options):
        join = [self.members.swarm.nodes[0].address]
        client = ClientConfig(**{"join": join, "drafter": "none"} | options)
        gateway = Gateway(None, config or GatewayConfig(), client)
        async with AsyncExitStack() as cleanup:
            first = await cleanup.enter_async_context(AsyncExitStack())
            cleanup.push_async_callback(gateway.router.pool.close)
            gateway.open(await waiting.open_default(client, first), first)
            if waiting.follows_swarm(client):
                await cleanup.enter_async_context(in_background(waiting.follow_models(client, gateway.picker, lambda: None)))
                await eventually(lambda: bool(gateway.router.listing.records))
            listener = cleanup.enter_context(listen("127.0.0.1", 0))
            await cleanup.enter_async_context(in_background(serve(AppState(gateway), listener)))
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            yield gateway, await cleanup.enter_async_context(httpx.AsyncClient(base_url=url, timeout=60))


@pytest_asyncio.fixture(loop_scope="session")
async def nodes(members, models, monkeypatch):
    started = Nodes(members, models)
    monkeypatch.setattr("dsd_client.swarm.peers.roster.latest_order", lambda records, secret: started.order)
    # With shorter gossip rounds, a busy machine makes the nodes suspect each other.
    monkeypatch.setattr(test_discovery, "SwarmMembership", lambda *arguments, round_seconds: SwarmMembership(*arguments))
    for interval in ("POLL_SECONDS", "SWITCHABLE_POLL_SECONDS", "STEADY_POLL_SECONDS"):
        monkeypatch.setattr(waiting, interval, 0.05)
    return started


async def answering(http, model=None, path="/v1/completions"):
    """Return the name of the model that answers, or the status of the error."""
    response = await http.post(path, json=REQUESTS[path] | {"model": model})
    return response.json()["model"] if response.status_code == 200 else response.status_code


async def listed(http):
    return {model["id"]: model["context_length"] for model in await chat_models(http)}


async def test_every_api_chooses_the_model_by_name(nodes):
    await nodes.start("alpha", "beta")
    nodes.give_order("beta")
    async with nodes.gateway(GatewayConfig(aliases=["gpt"])) as (_, http):
        assert list((await listed(http)).items()) == [("beta", 257), ("gpt", 257), ("alpha", 256)]
        for path in REQUESTS:
            names = ["alpha", "beta", "gpt", None, " ", str(nodes.models["alpha"]), "other"]
            assert [await answering(http, name, path) for name in names] == ["alpha", *["beta"] * 4, "alpha", 404]
        tokens = [(await http.post("/tokenize", json={"content": "<beta0>", "model": name})).json() for name in nodes.by_model]
        assert tokens[0]["count"] > tokens[1]["count"] == 1
        assert (await http.get("/v1/models/alpha")).json()["max_model_len"] == 256
        view = (await http.get("/v1/dsd/swarm", params={"model": "alpha"})).json()
        assert (view["model"], view["default_model"], view["other_models"]) == ("alpha", "beta", ["alpha"])


async def test_a_gateway_with_an_explicit_model_serves_only_that_model(nodes):
    await nodes.start("alpha", "beta")
    nodes.give_order("beta")
    async with nodes.gateway(model=str(nodes.models["alpha"])) as (_, http):
        assert list(await listed(http)) == ["alpha"]
        assert [await answering(http, name) for name in (None, "beta")] == ["alpha", 404]


async def test_an_idle_model_is_evicted_at_the_limit_and_a_busy_one_is_not(nodes, monkeypatch):
    monkeypatch.setattr(model_pool, "MAX_LOADED_MODELS", 2)
    await nodes.start("alpha", "beta", "gamma")
    nodes.give_order("alpha")
    async with nodes.gateway() as (gateway, http):
        async with gateway.using("beta") as beta:
            assert await answering(http, "gamma") == 429
            assert await listed(http) == {"alpha": 256, "beta": 257, "gamma": 258}
        assert await answering(http, "gamma") == "gamma"
        assert [model.name for model in gateway.router.pool.loaded] == ["alpha", "gamma"]
        assert beta.client._swarm.roster.is_closed
        assert await answering(http, "beta") == "beta"


async def test_only_requests_that_name_the_old_model_fail_during_a_switch(nodes):
    await nodes.start("alpha")
    nodes.give_order("alpha")
    async with nodes.gateway() as (gateway, http):
        old, node = gateway.client, nodes.by_model["alpha"]
        body = {"prompt": "the", "max_tokens": 100, "logit_bias": dict.fromkeys(old.target.end_tokens, -100), "stream": True}
        async with http.stream("POST", "/v1/completions", json=body) as running:
            async with node.engine.held_up():
                nodes.begin_switch("alpha", "beta")
                early = [asyncio.create_task(answering(http, name)) for name in (None, "alpha")]
                await eventually(lambda: gateway.router._waiting == 2)
                late = [asyncio.create_task(answering(http, name, "/v1/messages")) for name in (None, "alpha", "beta")]
                assert (await http.get("/v1/dsd/swarm")).json()["waiting"]["reason"] == "loading"
                await nodes.start("beta")
                nodes.announce("alpha", "beta", State.DRAINING)
                assert await asyncio.gather(*early, *late) == ["beta", 404, "beta", 404, "beta"]
                assert not old._swarm.roster.is_closed
            events = events_in([line async for line in running.aiter_lines()])
        assert (events[-1]["model"], events[-1]["dsd"]["new_tokens"]) == ("alpha", 100)
        await eventually(lambda: old._swarm.roster.is_closed)
        assert list(await listed(http)) == ["beta"]


async def test_after_a_failed_load_waiting_requests_go_to_the_old_model(nodes):
    await nodes.start("alpha")
    nodes.give_order("alpha")
    async with nodes.gateway() as (gateway, http):
        nodes.begin_switch("alpha", "beta")
        request = asyncio.create_task(answering(http))
        await eventually(lambda: gateway.router._waiting == 1)
        nodes.give_order("alpha")
        nodes.by_model["alpha"].service._admission.phase = AdmissionPhase.SERVING
        nodes.announce("alpha", "alpha", State.SERVING)
        assert await request == "alpha"


async def test_without_a_founder_the_default_moves_only_when_no_node_holds_it(nodes, monkeypatch):
    monkeypatch.setattr(model_router, "ABSENCE_SECONDS", 0.5)
    await nodes.start("alpha")
    async with nodes.gateway() as (gateway, http):
        await nodes.start("beta")
        nodes.announce("alpha", "alpha", State.JOINING)
        await eventually(lambda: gateway.router.names == ("alpha", "beta") and State.JOINING in states(gateway))
        assert gateway.model == "alpha"
        await nodes.members.kill(nodes.by_model["alpha"])  # It was the gateway's only seed.
        await eventually(lambda: not gateway.waiting and gateway.model == "beta", seconds=30)
        assert [await answering(http, name) for name in (None, "alpha")] == ["beta", 404]


def states(gateway):
    return [record.state for record in gateway.router.records]


async def test_a_model_that_cannot_be_loaded_leaves_the_others_served(nodes):
    await nodes.start("alpha")
    nodes.give_order("alpha")
    claims = replace(named(nodes.of("beta"), nodes.models["beta"]), model="D:\\models\\alpha")
    await nodes.of("beta").start(range(LAYERS), [nodes.by_model["alpha"].address], claims=claims)
    async with nodes.gateway() as (_, http):
        first, second = await listed(http)
        assert (first, second) == ("alpha", f"alpha@{claims.manifest_hash[:8]}")
        assert [await answering(http, name) for name in (second, first)] == [404, "alpha"]


async def test_a_short_name_means_the_model_that_nodes_advertise_under_its_hub_name(nodes):
    await nodes.start("alpha")
    nodes.give_order("alpha")
    claims = replace(named(nodes.of("beta"), nodes.models["beta"]), model=announced_name("qwen3-8b"))
    await nodes.of("beta").start(range(LAYERS), [nodes.by_model["alpha"].address], claims=claims)
    async with nodes.gateway() as (gateway, _):
        assert gateway.router.resolve("qwen3-8b")[1] == claims.model != "qwen3-8b"


async def test_a_drafter_with_another_vocabulary_does_not_break_a_second_model(nodes):
    await nodes.start("alpha", "gamma")
    nodes.give_order("gamma")
    async with nodes.gateway(drafter=str(nodes.models["gamma"])) as (_, http):
        assert await answering(http, "alpha") == "alpha"
