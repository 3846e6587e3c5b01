"""A chat's short path, its history and its tool loop, on both clients."""

import asyncio
import json
import runpy
import sys
import threading
from pathlib import Path

import pytest

from dsd_client import Client, History, PeerLost, TimedOut, Usage, UsageError
from dsd_client.sdk import tool_runner
from dsd_client.sdk.tool_loop import INTERRUPTED, MAX_TOOL_ROUNDS
from tests.client.sdk.stand_in import forever

LAMP, SOFA = ("stock", {"item": "lamp"}), ("stock", {"item": "sofa"})


def stock(item: str) -> int:
    return {"lamp": 7}[item]


async def price(item: str) -> float:
    await asyncio.sleep(0)
    return {"lamp": 19.5}[item]


def said(messages):
    return [(message["role"], message["content"]) for message in messages]


def test_a_string_is_a_users_message_after_the_system_prompt(client, swarm):
    assert client.chat("hi", system="Be brief.").text == "hi"
    assert said(swarm.requests[0][0]) == [("system", "Be brief."), ("user", "hi")]


@pytest.mark.parametrize(("effort", "thinks"), [("none", False), ("high", True)])
def test_a_reasoning_effort_sets_the_template_variables_that_the_apis_set(client, swarm, effort, thinks):
    client.chat("hi", reasoning_effort=effort, template={"mood": "calm"})
    expected = {"reasoning_effort": effort, "enable_thinking": thinks, "mood": "calm"}
    assert swarm.requests[0][1]["template"].items() >= expected.items()


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"sytem": "a"}, "did you mean system"),
        ({"system": 1}, "system is of type int"),
        ({"reasoning_effort": "hihg"}, "no reasoning_effort 'hihg'"),
        ({"history": "a"}, "a History or a list"),
        ({"truncation": "oldest"}, "no truncation 'oldest'"),
        ({"truncation": True}, "truncation is of type bool"),
        ({"run_tools": -1}, "run_tools is -1"),
        ({"run_tools": "yes"}, "run_tools is of type str"),
        ({"on_call": 1}, "must be a function"),
        ({"run_tools": True, "tools": [{"type": "function", "function": {"name": "tide"}}]}, "cannot run tide"),
        ({"schema": 7}, "schema is of type int"),
        ({"schema": threading.Thread}, "schema cannot be used"),
    ],
)
def test_a_wrong_option_is_refused_before_connecting(client, swarm, options, cause):
    with pytest.raises(UsageError, match=cause):
        client.chat("hi", **options)
    assert swarm.events == []


def test_the_usage_totals_all_rounds_of_a_tool_loop_as_they_finish(client, swarm):
    swarm.script[:] = [[LAMP, LAMP], [LAMP], ["seven"]] * 2
    answer = client.chat("lamps?", tools=[stock], run_tools=True)
    assert answer.usage == Usage(completions=3, prompt_tokens=1 + 4 + 6, new_tokens=2 + 1 + 5)
    assert answer.stats.new_tokens == 5
    streamed = [chunk.answer.usage.new_tokens for chunk in client.stream_chat("lamps?", tools=[stock], run_tools=True)]
    assert streamed == [2, 2, 3, 3, 3, 8]
    assert client.chat("hi").usage == Usage(completions=1, prompt_tokens=1, new_tokens=2)


@pytest.mark.parametrize(("dropped", "kept"), [(0, "S1a2Db33"), (2, "S2Db33"), (3, "S2Db33"), (4, "SD33"), (9, "SD33")])
def test_truncation_deletes_only_whole_old_turns_from_the_history(client, swarm, dropped, kept):
    roles = {"1": "user", "a": "assistant", "2": "user", "D": "developer", "b": "assistant"}
    history = History([{"role": role, "content": text} for text, role in roles.items()], system="S")
    swarm.dropped_messages = dropped
    client.chat("3", history=history, truncation="auto")
    assert swarm.requests[0][1]["truncation"] == "auto"
    assert "".join(message["content"] for message in history) == kept


def test_a_history_keeps_each_turn_and_one_system_prompt(client, swarm):
    history = History(system="Be brief.")
    client.chat("one", history=history)
    list(client.stream_chat("two", history=history, system="Be kind."))
    client.chat("three", history=History(json.loads(json.dumps(history))))
    expected = [("system", "Be kind."), ("user", "one"), ("assistant", "one"), ("user", "two"), ("assistant", "two")]
    assert said(history) == expected
    assert said(swarm.requests[-1][0]) == [*expected, ("user", "three")]


def test_a_failed_or_abandoned_turn_leaves_the_history_unchanged(client, swarm):
    history, swarm.script = History(), [["a", PeerLost("gone")], ["a", forever]]
    with pytest.raises(PeerLost):
        client.chat("one", history=history, system="Be brief.")
    with client.stream_chat("one", history=history) as stream:
        next(stream)
    assert history == []


def test_tools_run_only_when_asked_to(client, swarm):
    swarm.script, calls = [[LAMP]], []
    answer = client.chat("lamps?", tools=[stock], on_call=calls.append)
    assert ([call.name for call in answer.calls], answer.steps, calls, len(swarm.requests)) == (["stock"], (), [], 1)


def test_the_loop_awaits_async_tools_shows_exceptions_and_records_every_step(client, swarm):
    swarm.script = [[SOFA, ("stock", {"item": 1})], [LAMP, ("price", {"item": "lamp"})], ["Seven."]]
    history, calls = History(), []
    answer = client.chat("lamps?", tools=iter([stock, price]), run_tools=True, on_call=calls.append, history=history)
    assert [message["role"] for message in history] == ["user", *["assistant", "tool", "tool"] * 2, "assistant"]
    missing, unfit, *results = [message["content"] for message in history if message["role"] == "tool"]
    assert (missing, "does not fit" in unfit, results) == ("Error: KeyError: 'sofa'", True, ["7", "19.5"])
    assert (answer.text, list(answer.steps), swarm.requests[-1][0]) == ("Seven.", history[1:-1], history[:-1])
    assert [call.name for call in calls] == ["stock", "stock", "stock", "price"]


@pytest.mark.parametrize("action", [lambda: sys.exit("bad usage"), lambda: next(iter(()))], ids=["SystemExit", "StopIteration"])
def test_exceptions_that_asyncio_treats_specially_reach_the_model_too(client, swarm, action):
    def tool() -> None:
        action()

    swarm.script = [[("tool", {})]]
    assert client.chat("go", tools=[tool], run_tools=1).text.startswith("Error: S")


@pytest.mark.parametrize(("run_tools", "rounds"), [(2, 2), (True, MAX_TOOL_ROUNDS)])
def test_a_forced_call_holds_for_one_round_and_the_last_round_allows_none(client, swarm, run_tools, rounds):
    swarm.script = [[LAMP]] * rounds
    assert client.chat("lamps?", tools=[stock], tool_choice=stock, run_tools=run_tools).text == "7"
    assert [options["tool_choice"] for _, options in swarm.requests] == [stock, *["auto"] * (rounds - 1), "none"]


def test_allowed_tools_stay_the_only_ones_in_later_rounds(client, swarm):
    swarm.script, allowed = [[LAMP]], [{"type": "function", "name": "stock"}]
    choice = {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": allowed}}
    client.chat("lamps?", tools=[stock, price], tool_choice=choice, run_tools=True)
    assert swarm.requests[1][1]["tool_choice"] == {"type": "allowed_tools", "mode": "auto", "tools": allowed}


def test_a_streamed_loop_shows_its_steps_and_has_a_result_only_at_the_end(client, swarm):
    swarm.script = [["Wait. ", LAMP], ["Sev", "en."]]
    with client.stream_chat("lamps?", tools=[stock], run_tools=True) as stream:
        with pytest.raises(UsageError, match="no statistics yet"):
            _ = stream.answer.stats
        *earlier, last = stream
    assert "".join(chunk.text for chunk in earlier) == "Wait. Seven."
    assert [len(chunk.answer.steps) for chunk in earlier] == [0, 0, 2, 2, 2]
    assert [chunk.answer.result for chunk in earlier] == [None] * 5
    assert (stream.answer, stream.answer.text, stream.answer.stats.new_tokens) == (last.answer, "Seven.", 6)


def test_an_exception_of_on_call_keeps_the_tool_from_running(client, swarm):
    async def forbid(call):
        raise PermissionError(call.name)

    history, swarm.script = History(), [[LAMP]]
    with pytest.raises(PermissionError, match="stock"):
        client.chat("lamps?", tools=[stock], run_tools=True, on_call=forbid, history=history)
    assert history == []


@pytest.mark.parametrize("name", ["blocks", "waits", "resists"])
def test_a_hanging_tool_ends_at_the_requests_timeout_and_earlier_results_are_kept(client, swarm, monkeypatch, name):
    monkeypatch.setattr(tool_runner, "CLEANUP_SECONDS", 0.01)
    released, cancelled = threading.Event(), []

    def blocks() -> None:
        while not history:  # A SyncClient raises only when its tool has returned.
            released.wait(0.01)

    async def waits() -> None:
        try:
            await forever()
        finally:
            cancelled.append("waits")

    async def resists() -> None:
        try:
            await forever()
        except asyncio.CancelledError:
            cancelled.append("resists")
            await asyncio.to_thread(released.wait)

    async def time_out(call):
        """Start the clock only at the hanging call, so that the test does not depend on the host's speed."""
        if call.name == name:
            swarm.deadline._end = asyncio.get_running_loop().time() + 0.05

    history, swarm.script = History(), [[LAMP, (name, {}), LAMP]]
    with pytest.raises(TimedOut):
        client.chat("go", tools=[stock, blocks, waits, resists], run_tools=True, timeout=60, history=history, on_call=time_out)
    released.set()
    assert said(history)[2:] == [("tool", "7"), ("tool", INTERRUPTED), ("tool", INTERRUPTED)]
    assert set(cancelled) <= {name} - {"blocks"}
    assert client.chat("again").text == "again"


async def test_cancelling_a_request_cancels_its_tool(swarm):
    started, ended = asyncio.Event(), asyncio.Event()

    async def waits() -> None:
        try:
            started.set()
            await forever()
        finally:
            ended.set()

    swarm.script = [[("waits", {})]]
    async with Client() as client:
        request = asyncio.create_task(client.chat("go", tools=[waits], run_tools=True))
        await started.wait()
        request.cancel()
        await asyncio.wait([request])
    assert (request.cancelled(), ended.is_set(), len(swarm.requests)) == (True, True, 1)


def test_the_example_agent_prints_its_calls_and_its_answer(swarm, monkeypatch, capsys):
    swarm.script = [[LAMP, ("price", {"item": "lamp"})]]
    monkeypatch.setattr(sys, "argv", ["agent.py", "What does a lamp cost?"])
    runpy.run_path(str(Path(__file__).parents[3] / "examples/agent.py"))
    *calls, answer = capsys.readouterr().out.splitlines()
    assert (len(calls), answer) == (2, "19.5")
