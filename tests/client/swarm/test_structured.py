"""Structured output obeys its schema and is the same for any drafter, pipeline or failover."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from dsd_client import FinishReason, SamplingParams
from dsd_client.swarm.session import lane_link
from dsd_core.errors import Refused, UsageError
from dsd_core.speculation.drafting.guide import Guide
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.grammar import grammars
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import joined_grammar
from dsd_node.rpc import promised_sessions
from dsd_node.rpc.stage import StageService
from dsd_node.stage.session_options import SessionOptions
from testbed.simulation.world import simulated
from tests.client.conftest import Clients
from tests.client.swarm.session.test_auditing import heard
from tests.conftest import LAYERS, InProcessNode, InProcessSwarm, TinyModel
from tests.swarm_client import swarm_client

SCHEMA: dict[str, Any] = {
    "type": "object",
    "properties": {
        "animal": {"enum": ["the quick fox", "the lazy dog"]},
        "shells": {"type": "integer", "minimum": 0, "maximum": 999},
        "tame": {"type": "boolean"},
        "tags": {"type": "array", "items": {"enum": ["brown", "over"]}, "maxItems": 2},
    },
    "required": ["animal", "shells", "tame", "tags"],
    "additionalProperties": False,
}
MODES: list[tuple[int, str | None, dict[str, Any]]] = [
    (1, "none", {"speculation": "off"}),
    (2, "ngram", {"speculation": "blocking", "lookahead": 4}),
    (4, None, {"speculation": "streaming"}),
    (2, "recall", {"speculation": "streaming"}),
]
"""Stages, a drafter, and how it is used."""
SAMPLINGS = [SamplingParams(), SamplingParams(temperature=1.3, top_p=0.9, repetition_penalty=1.1, seed=5)]


@pytest.mark.sampled("grammars")
@pytest.mark.parametrize("sampling", SAMPLINGS, ids=["greedy", "warm"])
async def test_an_answer_obeys_its_schema_and_is_the_same_in_every_mode(
    clients: Clients, prompt: list[int], sampling: SamplingParams
) -> None:
    texts = set()
    for stages, drafter, mode in MODES:
        client = await clients(stages, drafter)
        result = await client.generate(prompt, max_new_tokens=200, schema=SCHEMA, sampling=sampling, **mode)
        assert result.finish_reason is FinishReason.STOP
        texts.add(result.text)
    [text] = texts
    said = json.loads(text)
    assert list(said) == list(SCHEMA["properties"])
    assert said["animal"] in SCHEMA["properties"]["animal"]["enum"]
    assert text == json.dumps(said)


@pytest.mark.faults("simulation")
@simulated
async def test_a_stage_may_load_its_vocabulary_for_longer_than_a_call_may_take(
    new_swarm: InProcessSwarm, target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def slowly(*arguments, read=grammars.read_vocabulary, **options):
        time.sleep(1.2)
        return read(*arguments, **options)

    for layers in (range(LAYERS // 2), range(LAYERS // 2, LAYERS)):
        await new_swarm.start(target, layers)
    monkeypatch.setattr(grammars, "read_vocabulary", slowly)
    monkeypatch.setattr(promised_sessions, "MAX_COMPILING_WAIT_SECONDS", 0.05)
    monkeypatch.setattr(lane_link, "CALL_SECONDS", 0.8)
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        result = await client.generate(prompt, max_new_tokens=200, schema=SCHEMA)
    assert list(json.loads(result.text)) == list(SCHEMA["properties"])
    assert result.stats.reroutes == 0


@pytest.mark.faults("simulation")
@simulated
async def test_a_grammar_may_wait_for_others_for_longer_than_a_call_may_take(
    new_swarm: InProcessSwarm, target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        await client.generate(prompt, max_new_tokens=1, schema={"type": "boolean"})  # loads the vocabulary
        monkeypatch.setattr(promised_sessions, "MAX_COMPILING_WAIT_SECONDS", 0.05)
        monkeypatch.setattr(lane_link, "CALL_SECONDS", 0.8)
        turn = node.service._opener.grammars._turn
        await turn.acquire()
        asyncio.get_running_loop().call_later(1.5, turn.release)
        result = await client.generate(prompt, max_new_tokens=200, schema=SCHEMA)
    assert list(json.loads(result.text)) == list(SCHEMA["properties"])
    assert result.stats.reroutes == 0


@simulated
async def test_a_stages_compile_timeout_is_a_refusal_and_not_a_lost_stage(
    new_swarm: InProcessSwarm, target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(_):
        await asyncio.sleep(0.3)
        raise UsageError("the schema takes too long to compile", "simplify it")

    node = await new_swarm.start(target, range(LAYERS))
    monkeypatch.setattr(node.service._opener.grammars, "_compile", time_out)
    monkeypatch.setattr(promised_sessions, "MAX_OPENING_WAIT_SECONDS", 0.05)
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        with pytest.raises(Refused, match="too long to compile"):
            await client.generate(prompt, max_new_tokens=8, schema=SCHEMA)


@pytest.mark.faults("grammars")
async def test_structured_output_is_unchanged_by_a_failover(
    new_swarm: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    for _ in range(2):
        await new_swarm.start(target, range(LAYERS))
    wanted: Any = {"schema": SCHEMA, "sampling": SAMPLINGS[1]}
    async with swarm_client(new_swarm.addresses, str(target), "ngram") as client:
        undisturbed = await client.generate(prompt, max_new_tokens=200, **wanted)
        positions = len(prompt) + 200
        async with client.conversation(positions=positions, answer_at=len(prompt), **wanted) as answers:
            serving: InProcessNode | None = None
            async for chunk in answers.ask(prompt, max_new_tokens=200):
                if serving is None and len(chunk.text) < len(undisturbed.text):
                    [serving] = [node for node in new_swarm.nodes if node.address == chunk.route[0]]
                    await serving.kill()
            assert answers.result.token_ids == undisturbed.token_ids
            assert answers.result.stats.reroutes == 1


@pytest.fixture
def start_other(new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch) -> Callable[[], Awaitable[Any]]:
    """A stage with another llguidance, which allows other tokens: here, all."""
    describe = StageService.Describe

    async def describe_other(service: StageService, request: Any, context: Any) -> stage_pb2.DescribeResponse:
        said = await describe(service, request, context)
        said.llguidance = "0.0.1"
        return said

    async def start() -> None:
        with monkeypatch.context() as patched:
            patched.setattr(StageService, "Describe", describe_other)
            node = await new_swarm.start(target, range(LAYERS))
        open_session = node.service._open

        def ignore_grammar(session_id: bytes, options: SessionOptions, *others: Any) -> Any:
            rule = options.rule and replace(options.rule, grammar=None, answer_at=0)
            return open_session(session_id, replace(options, rule=rule), *others)

        node.service._open = ignore_grammar  # type: ignore[method-assign]

    return start


@pytest.mark.faults("grammars")
async def test_requests_and_audits_with_a_schema_avoid_stages_with_another_llguidance(
    start_other: Callable[[], Awaitable[Any]], new_swarm: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    """No stage may get a strike for the difference."""
    await start_other()
    new = [await new_swarm.start(target, range(LAYERS)) for _ in range(2)]
    async with swarm_client(new_swarm.addresses, str(target), "none", audit=1.0) as client:
        assert client._shared.auditor is not None
        routes = set()
        for _ in range(4):
            async for chunk in client.stream(prompt, max_new_tokens=200, schema=SCHEMA):
                routes.add(chunk.route)
            await heard(client._shared.auditor)
            await client.generate(prompt, max_new_tokens=8)
            await heard(client._shared.auditor)
        assert routes <= {(node.address,) for node in new}
        assert client._shared.auditor.blocks_passed == client._shared.auditor.blocks_checked > 0
        assert {client._shared.auditor.book.standing(node.peer).strikes for node in new_swarm.nodes} == {0}


async def test_a_schema_is_refused_when_every_stage_has_another_llguidance(
    start_other: Callable[[], Awaitable[Any]], new_swarm: InProcessSwarm, target: TinyModel, prompt: list[int]
) -> None:
    await start_other()
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        with pytest.raises(Refused, match=r"has llguidance 0\.0\.1"):
            await client.generate(prompt, max_new_tokens=8, schema=SCHEMA)
        assert len((await client.generate(prompt, max_new_tokens=8)).token_ids) == 8


async def test_an_unenforceable_schema_and_a_missing_or_wrong_answer_at_are_refused(
    clients: Clients, prompt: list[int]
) -> None:
    client = await clients()
    with pytest.raises(UsageError, match="at #/not"):
        await client.generate(prompt, schema={"not": {"type": "null"}})
    with pytest.raises(UsageError, match="answer_at"):
        async with client.conversation(positions=50, schema=SCHEMA):
            pass
    async with client.conversation(positions=50, schema=SCHEMA, answer_at=3) as answers:
        with pytest.raises(UsageError, match="one prompt of 3 tokens"):
            await anext(answers.ask(prompt, max_new_tokens=5))


@pytest.mark.faults("sessions")
async def test_structured_output_needs_fewer_frames_per_token_than_free_text(clients: Clients, prompt: list[int]) -> None:
    """Tokens that the grammar forces are drafted, whichever drafter is used."""
    for drafter in ("ngram", "recall"):
        client = await clients(2, drafter)
        for mode in ({"speculation": "blocking", "lookahead": 3}, {"speculation": "streaming", "lookahead": 8}):
            wanted: Any = {"sampling": SamplingParams(temperature=1.3, seed=91 + (mode["speculation"] == "blocking")), **mode}
            structured = await client.generate(prompt, max_new_tokens=200, schema=SCHEMA, **wanted)
            free = await client.generate(prompt, max_new_tokens=structured.stats.new_tokens, **wanted)
            per_token = [result.stats.frames / result.stats.new_tokens for result in (structured, free)]
            assert per_token[0] <= 2 / 3 * per_token[1], (drafter, mode, per_token)


async def test_free_text_computes_no_mask_in_the_client(clients, prompt, monkeypatch):
    masks, tested, allows = [], [], Matcher.allows
    monkeypatch.setattr(Guide, "require_continuation", lambda *_: masks.append(1))
    monkeypatch.setattr(Matcher, "allows", lambda *given: tested.append(1) or allows(*given))
    client, text = await clients(2, None), joined_grammar({"lark_grammar": "start: /[ -~]{500}/"})
    result = await client.generate(prompt, max_new_tokens=20, grammar=text, speculation="blocking", lookahead=3)
    assert len(tested) >= result.stats.drafted > 0
    assert len(masks) <= 1  # for the prompt's last token


@pytest.mark.sampled("grammars")
@pytest.mark.parametrize("acceptance", [{}, {"acceptance": "adaptive", "latency_factor": 0.5}], ids=["exact", "relaxed"])
@pytest.mark.parametrize("is_filtered", [True, False], ids=["filtered", "sent"])
async def test_a_forbidden_draft_is_never_committed(clients, prompt, monkeypatch, is_filtered, acceptance):
    answers, allows = [], Guide.allows
    monkeypatch.setattr(Guide, "allows", lambda *given: answers.append(allows(*given)) or answers[-1] or not is_filtered)
    client, digits = await clients(2, None), joined_grammar({"lark_grammar": "start: /[0-9]{12}/"})
    result = await client.generate(prompt, grammar=digits, max_new_tokens=20, speculation="blocking", lookahead=3, **acceptance)
    assert False in answers
    assert (len(result.text), result.text.isdigit()) == (12, True)
