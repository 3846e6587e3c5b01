"""A gateway's default of reasoning in every API, `chat`'s /think, and a turn that ends within its reasoning."""

import asyncio
from contextlib import asynccontextmanager, contextmanager

import httpx
import pytest
from click.testing import CliRunner

from dsd_client import SamplingParams
from dsd_client.__main__ import cli
from dsd_client.cli.commands.chat.reasoning import CLOSED_NOTICE, DROPPED_NOTICE
from dsd_client.processing.output.answer_reserve import NO_ANSWER, ONLY_REASONING, STOP_BEFORE_ANSWER
from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.output.output_parser import OutputParser, text_in
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.swarm.session.auditing import Auditor
from dsd_engine.chat.reasoning_formats import REASONING_TAGS
from tests.client.chat_store.sample_chats import saved_chats
from tests.client.gateway.conftest import served
from tests.client.gateway.reasoner import reasoner, reasoning_swarm
from tests.client.gateway.scripted import events_in

__all__ = ["reasoner", "reasoning_swarm"]

HI = [{"role": "user", "content": "Hi"}]
CHAT = "/v1/chat/completions"
APIS = {
    CHAT: ({"messages": HI, "max_tokens": 1}, {"reasoning_effort": "medium"}),
    "/v1/responses": ({"input": "Hi", "max_output_tokens": 16}, {"reasoning": {"effort": "medium"}}),
    "/v1/messages": (
        {"messages": HI, "max_tokens": 1, "thinking": {"type": "adaptive"}},
        {"output_config": {"effort": "medium"}},
    ),
    "/api/chat": ({"messages": HI, "options": {"num_predict": 1}}, {"think": "medium"}),
    "/api/generate": ({"prompt": "Hi", "options": {"num_predict": 1}}, {"think": "medium"}),
}
"""Each route's request without an effort, and its fields for one."""


@asynccontextmanager
async def gateway_of(client, **config):
    async with served(client, **config) as gateway, httpx.AsyncClient(base_url=gateway.url, timeout=60) as http:
        yield http


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("path", APIS)
async def test_the_default_holds_unless_a_request_names_an_effort(reasoner, path):
    body, own_effort = APIS[path]
    async with gateway_of(reasoner, reasoning=lambda: "minimal") as http:
        for fields, effort in (({}, "low"), (own_effort, "medium")):
            (await http.post(path, json=body | fields)).raise_for_status()
            assert reasoner.prompts[-1] == f"Effort: {effort}.[user]Hi[assistant]<think>"


@pytest.mark.faults("sessions")
async def test_a_changed_default_reaches_the_next_request_the_count_of_tokens_and_the_status(reasoner):
    settings = []
    async with gateway_of(reasoner, reasoning=lambda: settings[-1]) as http:
        for setting, default, budget in ((None, "xhigh", None), ("off", "off", None), ("5", "xhigh", 5)):
            settings.append(setting)
            answer = (await http.post(CHAT, json={"messages": HI, "max_tokens": 12})).json()
            assert reasoner.prompts[-1].endswith("</think>") == (setting == "off")
            assert answer["choices"][0]["message"]["content"]
            assert answer["dsd"]["reasoning_closed"] == (setting != "off")
            assert (await http.post("/tokenize", json={"messages": HI})).json()["tokens"] == reasoner.last_ids
            offer = {"choices": ["off", "low", "medium", "xhigh"], "default": default, "takes_budget": True}
            assert (await http.get("/v1/dsd/swarm")).json()["reasoning"] == offer | {"default_budget": budget}


@pytest.mark.faults("commands")
async def test_the_chat_follows_its_flag_and_think(reasoning_swarm, tmp_path):
    addresses, model = reasoning_swarm
    options = [*(f"--join={each}" for each in addresses), f"--model={model}", f"--data-dir={tmp_path}", "--drafter=none"]
    script = "one\n/clear\n/think off\ntwo\n/clear\n/think 3\nthree\n/clear\n/think lots\n/think default\nfour\n"
    arguments = ["chat", *options, "--max-new-tokens=8", "--reasoning=low"]
    done = await asyncio.to_thread(CliRunner().invoke, cli, arguments, input=script)
    assert (done.exit_code, "line 9: there is no such reasoning effort" in done.stderr) == (2, True), done.stderr
    chats = {chat.messages[0]["content"]: chat for chat in saved_chats(tmp_path)}
    assert chats["one"].text.startswith("Effort: low.[user]one[assistant]<think>")
    assert chats["two"].text.startswith("[user]two[assistant]<think></think>")
    assert chats["four"].text.startswith("Effort: xhigh.")
    assert [bool(chats[name].messages[1]["content"]) for name in ("one", "two", "three")] == [True, True, True]
    assert done.stderr.count(CLOSED_NOTICE) == 3


@pytest.mark.faults("commands")
async def test_the_chat_closes_reasoning_and_then_drops_it_from_a_full_context(reasoning_swarm, tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_client.processing.output.answer_reserve.MIN_RESERVE", 16)
    addresses, model = reasoning_swarm
    options = [*(f"--join={each}" for each in addresses), f"--model={model}", f"--data-dir={tmp_path}", "--drafter=none"]
    done = await asyncio.to_thread(CliRunner().invoke, cli, ["chat", *options, "--temperature=0"], input="one\ntwo\n")
    first_turn, is_dropped, _ = done.stderr.partition(DROPPED_NOTICE)
    assert (done.exit_code, CLOSED_NOTICE in first_turn, bool(is_dropped)) == (0, True, True), done.stderr
    [saved] = saved_chats(tmp_path)
    _, first, _, second = saved.messages
    assert all(reply["content"] and reply["reasoning_content"] for reply in (first, second))
    assert saved.text.startswith(f"Effort: xhigh.[user]one[assistant]{first['content']}[user]two")


@pytest.mark.faults("commands")
@pytest.mark.parametrize(
    ("flags", "command"),
    [([], "/think"), (["--reasoning=400"], "/think"), ([], "/think 400")],
    ids=["saved", "flag", "command"],
)
async def test_a_budget_leaves_the_chat_room_to_answer(reasoning_swarm, tmp_path, monkeypatch, flags, command):
    monkeypatch.setattr("dsd_client.processing.output.answer_reserve.MIN_RESERVE", 16)
    monkeypatch.setenv("DSD_REASONING", "400")  # as `dsd chat` passes on that of `dsd up`
    addresses, model = reasoning_swarm
    options = [*(f"--join={each}" for each in addresses), f"--model={model}", f"--data-dir={tmp_path}", "--drafter=none"]
    arguments = ["chat", *options, "--temperature=0", "--max-new-tokens=64", *flags]
    done = await asyncio.to_thread(CliRunner().invoke, cli, arguments, input=f"{command}\none\n")
    assert (done.exit_code, CLOSED_NOTICE in done.stderr) == (0, True), done.stderr


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("truncation", ["auto", "reasoning"])
async def test_truncation_drops_old_reasoning_and_keeps_every_turn(reasoner, truncation):
    context = await reasoner.context_length()
    messages = [*HI, {"role": "assistant", "content": "Go.", "reasoning_content": "7" * context}, *HI]
    async with gateway_of(reasoner) as http:
        assert (await http.post(CHAT, json={"messages": messages})).status_code == 400
        body = {"messages": messages, "truncation": truncation, "max_tokens": 1}
        assert (await http.post(CHAT, json=body)).json()["dsd"]["truncated"] == {"reasoning": 1}
        assert reasoner.prompts[-1] == "Effort: xhigh.[user]Hi[assistant]Go.[user]Hi[assistant]<think>"
        messages[1]["content"] = "7" * context
        assert (await http.post(CHAT, json=body)).status_code == (200 if truncation == "auto" else 400)


# -- an end token within the reasoning -------------------------------------------------------------------------------------


@contextmanager
def ending_at(client, token):
    """Make `token` the model's only end token."""
    own = client.target.end_tokens
    object.__setattr__(client.target, "end_tokens", frozenset({token}))
    try:
        yield
    finally:
        object.__setattr__(client.target, "end_tokens", own)


async def completed(client, prompt, count, **options):
    return list((await client.generate(list(prompt), max_new_tokens=count, **options)).token_ids)


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("tags", dict.fromkeys(REASONING_TAGS.values()), ids=lambda tags: tags.opens)
async def test_an_end_token_within_the_reasoning_becomes_the_closing_tag_in_every_format(reasoner, tags):
    sampling = SamplingParams(temperature=1.0, seed=3)
    prompt, closing = reasoner.target.encode("Hi"), reasoner.target.encode(tags.closes + tags.content)
    *thought, end = await completed(reasoner, prompt, 4, sampling=sampling)
    form = OutputFormat(tags, is_thinking=True, text=tags.content)
    options = {"marks": closing, "structure": OutputStructure(form, reserves_answer=False), "sampling": sampling}
    with ending_at(reasoner, end):
        expected = await completed(reasoner, prompt + thought + closing, 5, sampling=sampling)
        asked = reasoner.open_request(prompt, max_new_tokens=len(thought + closing) + 5, **options)
        async with asked as request:
            streamed = [token async for chunk in request for token in chunk.tokens]
    assert [token.id for token in streamed] == list(request.result.token_ids) == thought + closing + expected
    assert text_in(OutputParser(form).read_whole(streamed))
    assert (request.result.stats.prompt_tokens, request.result.stats.new_tokens) == (len(prompt), len(streamed))


@pytest.mark.faults("sessions")
async def test_the_reasoning_and_its_replaced_end_token_are_audited_even_if_no_verdict_follows(reasoner, monkeypatch):
    sampling, tags, claims = SamplingParams(temperature=1.0, seed=3), REASONING_TAGS["<think>"], []
    prompt, closing = reasoner.target.encode("Hi"), reasoner.target.encode(tags.closes)
    *thought, end = await completed(reasoner, prompt, 4, sampling=sampling)
    monkeypatch.setattr(Auditor, "submit_claim", lambda _, claim: claims.append(claim))
    structure = OutputStructure(OutputFormat(tags, is_thinking=True), reserves_answer=False)
    with ending_at(reasoner, end):
        async with reasoner.open_request(prompt, max_new_tokens=9, structure=structure, sampling=sampling) as request:
            while [token.id for token in (await anext(request)).tokens] != closing:
                pass
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await anext(request)
    assert [claim.choices for claim in claims] == [dict(enumerate([*thought, end]))]


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("fields", [{}, {"presence_penalty": 1.5, "logprobs": True, "stop": ["never"]}])
async def test_an_answer_follows_such_an_end_token_unless_the_limit_leaves_no_room(reasoner, fields):
    body = {"messages": HI, "temperature": 1, "seed": 3, "reasoning_budget_tokens": -1, "dsd": {"tokens": True}} | fields
    async with gateway_of(reasoner) as http:
        uncut = (await http.post(CHAT, json=body | {"max_tokens": 4})).json()
        with ending_at(reasoner, uncut["dsd"]["tokens"][-1]["id"]):
            whole = (await http.post(CHAT, json=body | {"max_tokens": 9})).json()
            stream = await http.post(CHAT, json=body | {"max_tokens": 9, "stream": True})
            crowded = (await http.post(CHAT, json=body | {"max_tokens": 4})).json()
    content = whole["choices"][0]["message"]["content"]
    deltas = [choice["delta"] for event in events_in(stream.text.splitlines()) for choice in event["choices"]]
    assert content == "".join(delta.get("content") or "" for delta in deltas) != ""
    assert whole["usage"]["prompt_tokens"] == uncut["usage"]["prompt_tokens"]
    assert "warnings" not in whole["dsd"]
    assert crowded["dsd"]["warnings"] == [ONLY_REASONING]


@pytest.mark.faults("sessions")
async def test_a_turn_that_ends_right_after_its_reasoning_has_a_warning(reasoner):
    reasoner.script[:] = [["Hm.", reasoner.target.tokenizer.get_vocab()["</think>"]]]
    async with gateway_of(reasoner) as http:
        answer = (await http.post("/v1/messages", json=APIS["/v1/messages"][0] | {"max_tokens": 20})).json()
    assert (answer["stop_reason"], answer["dsd"]["warnings"]) == ("end_turn", [ONLY_REASONING])


@pytest.mark.faults("sessions")
async def test_an_answer_without_reasoning_says_why_it_is_empty(reasoner):
    reasoner.script[:] = ["\n", "Stop here", "\n"]
    body = {"messages": HI, "max_tokens": 20, "enable_thinking": False}
    async with gateway_of(reasoner) as http:
        assert (await http.post(CHAT, json=body)).json()["dsd"]["warnings"] == [NO_ANSWER]
        assert (await http.post(CHAT, json=body | {"stop": "Stop"})).json()["dsd"]["warnings"] == [STOP_BEFORE_ANSWER]
        assert "warnings" not in (await http.post("/v1/completions", json={"prompt": "Hi"})).json()["dsd"]


# -- reasoning that would pass for content -----------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
async def test_old_reasoning_within_the_content_is_rendered_and_dropped_as_reasoning(reasoner):
    def chat(thought):
        return [*HI, {"role": "assistant", "content": f"<think>\n{thought}\n</think>\n\nGo."}, *HI]

    async with gateway_of(reasoner) as http:
        as_field = [*HI, {"role": "assistant", "content": "Go.", "reasoning_content": "Hm."}, *HI]
        prompts = [(await http.post("/tokenize", json={"messages": each})).json()["tokens"] for each in (chat("Hm."), as_field)]
        assert prompts[0] == prompts[1]
        messages = chat("7" * await reasoner.context_length())
        for path, fields in (CHAT, {"truncation": "reasoning"}), ("/api/chat", {"stream": False}):
            answer = (await http.post(path, json=APIS[path][0] | {"messages": messages, **fields})).json()
            assert answer["dsd"]["truncated"] == {"reasoning": 1}
            assert reasoner.prompts[-1] == "Effort: xhigh.[user]Hi[assistant]Go.[user]Hi[assistant]<think>"


@pytest.mark.faults("sessions")
async def test_a_prewarm_fills_the_cache_and_has_no_warning_of_an_empty_answer(reasoner):
    body = {"input": "8" * 100, "max_output_tokens": 16}
    async with gateway_of(reasoner) as http:
        warm = (await http.post("/v1/responses", json=body | {"prompt_cache_options": {"prewarm": True}})).json()
        later = (await http.post("/v1/responses", json=body)).json()
    assert (warm["usage"]["output_tokens"], "warnings" in warm["dsd"]) == (0, False)
    assert later["usage"]["input_tokens_details"]["cached_tokens"] >= 64
