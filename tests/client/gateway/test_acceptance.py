"""A request chooses its acceptance rule, and learns why it was exact nevertheless."""

from contextlib import asynccontextmanager

import httpx
import pytest

from dsd_client.swarm.session import relaxation, token_classes
from dsd_client.swarm.session.output_stream import NO_GUARANTEE
from dsd_core.speculation.acceptance.acceptance import SAFE_MODES
from tests.client.gateway.conftest import served
from tests.client.gateway.scripted import AT_ONCE
from tests.swarm_client import swarm_client

CHAT = {"messages": [{"role": "user", "content": "hi"}]}
TOOLS = {**CHAT, "tools": [{"type": "function", "function": {"name": "run", "parameters": {"type": "object"}}}]}
JSON = {"response_format": {"type": "json_object"}}
ROUTES = {
    "/v1/chat/completions": CHAT,
    "/v1/completions": {"prompt": "hi"},
    "/v1/responses": {"input": "hi"},
    "/v1/messages": CHAT,
    "/api/chat": CHAT,
    "/api/generate": {"prompt": "hi"},
    "/completion": {"prompt": "hi"},
}


@asynccontextmanager
async def asking(scripted, **options):
    """Yield a function that returns a response's acceptance mode and note, or its status if that is not 200."""
    async with (
        swarm_client(scripted.swarm.addresses, scripted.client.target.name, "recall") as client,
        served(client, options={"latency_factor": 1.0, **options}) as gateway,
        httpx.AsyncClient(base_url=gateway.url, timeout=60) as http,
    ):

        async def ask(path, **body):
            defaults = {"max_tokens": 2, "temperature": 1, "options": {"num_predict": 2, "temperature": 1}, "stream": False}
            response = await http.post(path, json=defaults | body)
            stats = response.json().get("dsd")
            assert not response.is_success or (stats["kl_bound_nats"] is None) == ("no bound" in stats["acceptance_note"])
            return (stats["acceptance_mode"], stats["acceptance_note"]) if response.is_success else response.status_code

        yield ask


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(("options", "other"), [({}, "adaptive"), ({"acceptance": "adaptive"}, "exact")])
async def test_a_request_overrides_the_gateways_rule_in_every_api(scripted, options, other):
    async with asking(scripted, **options) as ask:
        for path, body in ROUTES.items():
            assert await ask(path, **body, dsd={"acceptance": other}) == (other, ""), path
            assert await ask(path, **body) == (options.get("acceptance", "exact"), ""), path
            assert await ask(path, **body, dsd={"acceptance": "fixed"}) == 400, path
        assert await ask("/api/chat", **CHAT, options={"num_predict": 2, "temperature": 1, "acceptance": other}) == (other, "")


@pytest.mark.faults("sessions")
async def test_a_request_sets_the_latency_factor_and_the_schedule_in_every_api(scripted):
    chosen = {"acceptance": "adaptive", "latency_factor": 0.5, "schedule": "pipelined trees"}
    short = {"max_tokens": 3, "options": {"num_predict": 3}, "stream": False}
    async with (
        swarm_client(scripted.swarm.addresses, scripted.client.target.name, "recall") as client,
        served(client, options={"speculation": "blocking"}) as gateway,
        httpx.AsyncClient(base_url=gateway.url, timeout=60) as http,
    ):
        for path, body in ROUTES.items():
            stats = (await http.post(path, json=short | body | {"dsd": chosen})).json()["dsd"]
            assert (stats["acceptance_mode"], stats["latency_factor"], stats["schedule"]) == tuple(chosen.values()), path
            for wrong in ({"latency_factor": 2}, {"schedule": "fastest"}, {"acceptance": "module:name"}):
                assert (await http.post(path, json=short | body | {"dsd": wrong})).status_code == 400, path


@pytest.mark.faults("sessions")
async def test_a_greedy_request_is_told_that_it_has_no_bound_in_every_api(scripted):
    greedy = {"temperature": 0, "options": {"num_predict": 2, "temperature": 0}}
    async with asking(scripted, acceptance="adaptive") as ask:
        for path, body in ROUTES.items():
            assert await ask(path, **body, **greedy) == ("adaptive", NO_GUARANTEE), path
        assert await ask("/v1/completions", prompt="hi", temperature=0, n=2) == ("adaptive", NO_GUARANTEE)


async def test_a_request_is_not_called_exact_because_its_first_completion_is(scripted, monkeypatch):
    async with asking(scripted, acceptance="adaptive") as ask:
        opened = relaxation.Relaxer.open
        unready = [relaxation.Relaxation(relaxation.Exact(), note=relaxation.NO_DRAFTER)]

        async def first_without_drafter(*arguments, **keywords):
            return unready.pop() if unready else await opened(*arguments, **keywords)

        monkeypatch.setattr(relaxation.Relaxer, "open", first_without_drafter)
        told = await ask("/v1/completions", prompt="hi", temperature=0, n=2)
    assert told == ("adaptive", f"{relaxation.NO_DRAFTER}; {NO_GUARANTEE}")


async def test_a_request_offers_the_modes_that_dsd_up_does(scripted):
    async with asking(scripted) as ask:
        for mode in SAFE_MODES:
            assert await ask("/v1/completions", prompt="hi", dsd={"acceptance": mode}) == (mode, "")


@pytest.mark.faults("sessions")
async def test_a_request_is_exact_if_it_can_have_no_prose(scripted):
    code, structured = (("exact", f"{what} is verified exactly") for what in ("a code completion", "structured output"))
    async with asking(scripted, acceptance="adaptive") as ask:
        assert await ask("/v1/completions", prompt="a", suffix="b") == code
        assert await ask("/v1/completions", prompt="<|fim_prefix|>a<|fim_suffix|>b<|fim_middle|>") == code
        assert await ask("/infill", input_prefix="a", input_suffix="b", n_indent=2) == code
        assert await ask("/v1/completions", prompt="a", **JSON) == structured
        assert await ask("/v1/chat/completions", **CHAT, **JSON) == structured
        with_reasoning = {"dsd": {"acceptance": "adaptive+reasoning"}}
        assert await ask("/v1/chat/completions", **CHAT, **JSON, **AT_ONCE, **with_reasoning) == structured
        assert await ask("/v1/chat/completions", **CHAT, **JSON, **with_reasoning) == ("adaptive+reasoning", "")
        assert await ask("/v1/chat/completions", **TOOLS) == ("adaptive", "")


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(
    ("rule", "undetected", "reason"),
    [
        ("adaptive", (token_classes, "key_tokens"), "cannot be told apart"),
        ("adaptive", (relaxation, "detect_tool_format"), "no known format of tool calls"),
        ("late", (relaxation, "detect_reasoning_tags"), "no known format of reasoning"),
        ("fixed", None, "fixed protects no token"),
    ],
)
async def test_a_request_with_tools_is_exact_if_its_calls_cannot_be_protected(scripted, monkeypatch, rule, undetected, reason):
    if undetected:
        monkeypatch.setattr(*undetected, lambda *_: None)
    async with asking(scripted, acceptance=rule) as ask:
        mode, note = await ask("/v1/chat/completions", **TOOLS)
        assert mode == "exact"
        assert reason in note
        assert (await ask("/v1/chat/completions", **CHAT))[0] == rule
