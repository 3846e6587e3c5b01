"""The public client on real nodes. The random model's answers are scripted by a grammar."""

import asyncio
import datetime
import itertools
import json
import runpy
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import httpx
import pytest
import pytest_asyncio
from pydantic import BaseModel, ConfigDict, Field, TypeAdapter

import dsd_client
from dsd_client import Client, DsdError, History, PromptTooLong
from dsd_client.sdk import client as public
from dsd_core.network.transport import Secure
from dsd_node.limits.quotas import Limits
from tests.client.gateway.scripted import ScriptedClient, call, events_in, scripted_model
from tests.conftest import LAYERS, eventually, swarm_of
from tests.node.switching.swarm import LARGE, SMALL, started

__all__ = ["started"]

pytestmark = pytest.mark.faults("sessions")

EXAMPLES = Path(__file__).parents[3] / "examples"


class Order(BaseModel, extra="forbid"):
    quantity: Literal[2] = Field(description="How many were ordered")


@dataclass
class Day:
    __pydantic_config__ = ConfigDict(extra="forbid")
    date: Annotated[datetime.date, Field(json_schema_extra={"const": "2020-02-03"})]


@pytest.fixture(scope="module")
def model(quiet, tmp_path_factory):
    return scripted_model(tmp_path_factory.mktemp("sdk"))


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def nodes(model):
    async with swarm_of(model, keep_seconds=600.0) as swarm:
        yield swarm


@pytest_asyncio.fixture(loop_scope="session")
async def client(nodes, model, monkeypatch):
    monkeypatch.setattr(public, "SwarmClient", lambda config: ScriptedClient(config.join, config.model, config.drafter))
    async with Client(nodes.addresses, str(model), "none") as opened:
        yield opened


async def test_the_turns_of_a_history_and_the_rounds_of_its_tools_hit_the_prefix_cache(client):
    def stock(item: str) -> int:
        return 7

    history = History(system="the quick brown fox " * 30)
    client._connection.swarm.current.script[:] = [call("stock", item="lamp"), "seven " * 30, "good"]
    first = await client.chat("lamps?", history=history, tools=[stock], run_tools=True)
    second = await client.chat("thanks", history=history, tools=[stock], run_tools=True)
    assert "[tool]7" in client._connection.swarm.current.prompts[-1]
    assert [message["role"] for message in history] == ["system", "user", "assistant", "tool", "assistant", "user", "assistant"]
    assert first.stats.cached_tokens > 0.8 * first.stats.prompt_tokens
    assert second.stats.cached_tokens >= first.stats.prompt_tokens + first.stats.new_tokens - 16


async def test_a_history_outlasts_the_context_only_with_truncation_and_mostly_hits_the_prefix_cache(client):
    context, history = await client._connection.swarm.current.context_length(), History(system="Be brief.")
    sentence = "the quick brown fox "
    question = sentence * (context // 12 // len(client.target.tokenizer.encode(sentence)))
    answers = []
    for turn in range(30):
        client._connection.swarm.current.script[:] = ["good"]
        answers.append(await client.chat(f"{turn} {question}", history=history, truncation="auto", max_tokens=16))
    cuts = [answer for answer in answers if answer.dropped_messages]
    assert 2 <= len(cuts) <= 8
    assert len(history) == 1 + 2 * 30 - sum(answer.dropped_messages for answer in cuts)
    assert [message["role"] for message in history[:2]] == ["system", "user"]
    assert history[-2]["content"].startswith("29 ")
    assert all(each.stats.cached_tokens > 0.4 * each.stats.prompt_tokens for each in answers[2:] if not each.dropped_messages)
    before = list(history)
    with pytest.raises(PromptTooLong):
        await client.chat(question * 11, history=history, max_tokens=16)
    with pytest.raises(PromptTooLong):
        await client.chat(question * 30, history=history, truncation="auto", max_tokens=16)
    assert history == before


async def test_a_streamed_schema_has_a_partial_value_that_grows_into_the_whole(client):
    class Triage(BaseModel, extra="forbid"):
        team: Literal["billing and shipping"]
        level: Literal[42]

    options = {"template": {"at_once": True}, "max_tokens": 200}
    answers = [chunk.answer async for chunk in client.stream_chat("hi", schema=Triage, **options)]
    assert answers[-1].partial == answers[-1].value.model_dump() == {"team": "billing and shipping", "level": 42}
    teams = {answer.partial.get("team", "") for answer in answers if answer.partial}
    assert len(teams) > 2
    assert all("billing and shipping".startswith(team) for team in teams)
    assert all(answer.value is None for answer in answers[:-1])
    assert (await client.chat("hi", schema=Literal[42], **options)).partial == 42
    client._connection.swarm.current.script[:] = ["[1]"]
    assert (await client.chat("hi")).partial is None


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        (Annotated[list[Order], Field(min_length=2, max_length=2)], [Order(quantity=2)] * 2),
        (Day, Day(datetime.date(2020, 2, 3))),
        (Literal["yes"], "yes"),
        (TypeAdapter(tuple[Literal[1], Literal["a"]]), (1, "a")),
    ],
)
async def test_a_schema_may_be_any_type_that_pydantic_validates(client, schema, value):
    assert (await client.chat("hi", schema=schema, template={"at_once": True}, max_tokens=200)).value == value
    assert json.loads((await client.generate([5, 6], schema=schema, max_tokens=200)).text)


async def test_the_model_sees_the_descriptions_of_a_list_of_models(client):
    client._connection.swarm.current.script[:] = ['[{"quantity": 2}]']
    assert (await client.chat("hi", system="Extract.", schema=list[Order])).value == [Order(quantity=2)]
    system = client._connection.swarm.current.prompts[-1].partition("[user]")[0]
    assert system.startswith("[system]Extract.\n\n")
    assert "How many were ordered" in system


async def test_a_batch_beyond_the_nodes_sessions_and_queue_fails_only_its_bad_record(new_swarm, target):
    await new_swarm.start(target, range(LAYERS), Limits(2**26, sessions=4, waiting=4, peer_share=1))
    prompts, positions = [[5, 6, 7 + index] for index in range(30)], []
    prompts[3] = [5] * 100_000
    async with Client(new_swarm.addresses, str(target), "none") as client:
        results = [each async for each in client.generate_many(prompts, max_tokens=4, on_queue=positions.append)]
    assert isinstance(results.pop(3), PromptTooLong)
    for prompt, result in zip(prompts[:3] + prompts[4:], results, strict=True):
        target.greedy(prompt, 4).assert_same(result.token_ids)
    assert any(positions)


async def test_a_cancelled_batch_frees_the_swarm(new_swarm, target):
    await new_swarm.start(target, range(LAYERS), Limits(2**26, sessions=4, peer_share=1))
    async with Client(new_swarm.addresses, str(target), "none") as client:

        async def consume():
            async for _ in client.generate_many(itertools.repeat([5, 6, 7]), max_tokens=400):
                pass

        batch = asyncio.create_task(consume())
        await eventually(lambda: new_swarm.sessions == 4)
        batch.cancel()
        await asyncio.wait([batch])
        await new_swarm.is_free()
        assert len((await client.generate([5, 6], max_tokens=2)).tokens) == 2


async def test_the_example_service_starts_without_its_swarm_and_outlasts_a_restart(new_swarm, target, monkeypatch):
    key = Secure.from_data_dir(None)
    node = await new_swarm.start(target, range(LAYERS), transport=key)
    await node.kill()
    monkeypatch.setenv("DSD_JOIN", node.address)
    monkeypatch.setattr(dsd_client, "Client", lambda: Client(model=str(target), drafter="none", timeout=1), raising=False)
    service = runpy.run_path(str(EXAMPLES / "web_app.py"))
    question = {"user": "mia", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 3}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(service["app"]), base_url="http://app") as http:

        async def last_event():
            return events_in((await http.post("/chat", json=question)).text.splitlines())[-1]

        for _ in range(2):
            assert (await last_event())["retry"] is True
            node = await new_swarm.start(target, range(LAYERS), transport=key, port=int(node.address.rpartition(":")[2]))
            assert await last_event() == {"tokens": 3}
            await node.kill()
    await service["client"].close()


async def test_the_swarms_status_needs_no_with_block(nodes, model):
    client = Client(nodes.addresses, str(model), "none")
    with pytest.raises(DsdError, match="connect"):
        _ = client.target
    assert (len(await client.peers()), await client.context_length()) == (1, client.target.shape.max_positions)
    await client.close()


@pytest.mark.parametrize("is_private", [True, False], ids=["switched by its founder", "restarted by hand"])
async def test_a_held_client_follows_its_swarm_to_another_model(started, is_private):
    async with started(SMALL, others=()) as swarm:
        settings = {"private": False, "join": (), "memory": 2**29}
        if is_private:
            await swarm.start("laptop")
        join = swarm.token if is_private else (await swarm.start("public", model=SMALL, **settings))["address"]
        async with Client(join, drafter="none") as client:
            await client.generate("hello", max_tokens=3)
            if is_private:
                await swarm.use(LARGE)
            else:
                await swarm.stop("public")
                await swarm.start("public", model=LARGE)
            results = [each async for each in client.generate_many(["hello"] * 3, max_tokens=3, timeout=120)]
            assert [str(each) for each in results if isinstance(each, DsdError)] == []
            assert ([len(result.tokens) for result in results], client.target.name) == ([3] * 3, LARGE)
