"""Ordinary Python works as a tool, and the model gets its whole result or its real error."""

import asyncio
import functools
import json
import signal
import sqlite3
import sys
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import date
from fractions import Fraction
from itertools import count
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from pydantic import BaseModel

from dsd_client import Client, History, SyncClient, TimedOut, UsageError
from dsd_client.chat.tools import results
from dsd_client.chat.tools.functions import PythonTool
from dsd_client.sdk import tool_runner
from dsd_client.sdk.chat_answer import Call
from dsd_client.sdk.tool_loop import INTERRUPTED
from tests.client.sdk.stand_in import forever

if TYPE_CHECKING:
    from decimal import Decimal


@dataclass
class Chart:
    depths: Any


class Report(BaseModel):
    chart: Any


class Ferry:
    def __str__(self):
        return "a ferry with ..."


def rows(query):
    with closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        return database.execute(query).fetchall()


def circular():
    items = []
    items.append(items)
    return items


def told(client, swarm, tool, name=None, **arguments):
    """Return what the model is told after it has called `tool`."""
    swarm.script = [[(name or tool.__name__, arguments)]]
    return client.chat("go", tools=[tool], tool_choice=tool, run_tools=1).steps[1]["content"]


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (np.arange(2000), list(range(2000))),
        ({"count": np.int64(3), np.int64(1): np.bool_(False)}, {"count": 3, "1": False}),
        (np.array([(1, 0.5)], [("id", int), ("depth", float)]), {"id": [1], "depth": [0.5]}),
        (np.array(["2030-01-02"], "datetime64[ns]"), ["2030-01-02T00:00:00.000000000"]),
        (Report(chart=Chart([np.eye(2, dtype=int)])), {"chart": {"depths": [[[1, 0], [0, 1]]]}}),
        (rows("select 'Kiel' as port, 12 as berths"), [{"port": "Kiel", "berths": 12}]),
        (rows("select 1 as id, 2 as id"), [[["id", 1], ["id", 2]]]),
        ([range(2), deque([1]), {"a": 2}.values(), {"a": 2}.items(), map(str, [3])], [[0, 1], [1], [2], [["a", 2]], ["3"]]),
        (MappingProxyType({"on": date(2030, 1, 2), "share": Fraction(1, 3)}), {"on": "2030-01-02", "share": "1/3"}),
        ([3, KeyError("Kiel")], [3, "Error: KeyError: 'Kiel'"]),
        ([b"text", b"\xff"], ["text", "b'\\xff'"]),
    ],
)
def test_a_result_becomes_json_with_all_its_data(result, expected):
    assert json.loads(Call("1", "read", "{}").reply(result)["content"]) == expected


@pytest.mark.parametrize(
    ("result", "cause"),
    [
        (Ferry(), "has a value of type Ferry"),
        ({"next": [Chart(Ferry())]}, "has a value of type Ferry"),
        ({Ferry(): 1}, "has a value of type Ferry"),
        (np.array([Ferry()]), "has a value of type Ferry"),
        (["\ud800"], "has no JSON form"),
        (circular(), "contains itself"),
        ({"all": count()}, "has over 50 items"),
    ],
    ids=range(7),
)
def test_a_result_that_json_cannot_hold_is_the_callers_error(client, swarm, monkeypatch, result, cause):
    def read():
        return result

    monkeypatch.setattr(results, "MAX_ITEMS", 50)
    with pytest.raises(UsageError, match=f"the result of the tool read {cause}.*; return"):
        told(client, swarm, read)
    assert len(swarm.requests) == 1


def test_an_endless_async_generator_is_the_callers_error(client, swarm, monkeypatch):
    async def ticks():
        for tick in count():
            yield tick

    monkeypatch.setattr(results, "MAX_ITEMS", 50)
    monkeypatch.setattr(tool_runner, "MAX_ITEMS", 50)
    with pytest.raises(UsageError, match="has over 50 items"):
        told(client, swarm, ticks)


def lines():
    yield "low"
    yield "high"


async def tides():
    yield "low"
    await asyncio.sleep(0)
    yield "high"


async def awaited_lines():
    return lines()


def wrapped_tides():
    return tides()


def submitted():
    with ThreadPoolExecutor() as executor:
        return executor.submit(lines)


def cursor():
    database = sqlite3.connect(":memory:")
    with closing(database):
        yield from (word for (word,) in database.execute("select 'low' union all select 'high'"))


@pytest.mark.parametrize("tool", [lines, tides, awaited_lines, wrapped_tides, submitted, cursor])
def test_a_lazy_result_is_read_to_its_end(client, swarm, tool):
    assert told(client, swarm, tool) == '["low","high"]'


def failing_lines():
    yield "low"
    raise FileNotFoundError("tides.csv")


def nested_failing_lines():
    return {"lines": failing_lines()}


async def failing_tides():
    yield "low"
    raise FileNotFoundError("tides.csv")


async def grouped():
    async def fail(error):
        raise error

    async with asyncio.TaskGroup() as group:
        group.create_task(fail(ValueError("no such port")))
        group.create_task(fail(ExceptionGroup("inner", [KeyError("Kiel")])))


async def awaits_cancelled_task():
    task = asyncio.create_task(forever())
    task.cancel()
    await task


async def cancels_itself():
    asyncio.current_task().cancel()
    await forever()


def runs_cancelled_loop():
    asyncio.run(cancels_itself())


async def exits():
    sys.exit("bad usage")


@pytest.mark.parametrize(
    ("tool", "expected"),
    [
        (failing_lines, "Error: FileNotFoundError: tides.csv"),
        (nested_failing_lines, "Error: FileNotFoundError: tides.csv"),
        (failing_tides, "Error: FileNotFoundError: tides.csv"),
        (grouped, "Error: ValueError: no such port\nError: KeyError: 'Kiel'"),
        (awaits_cancelled_task, "Error: CancelledError"),
        (cancels_itself, "Error: CancelledError"),
        (runs_cancelled_loop, "Error: CancelledError"),
        (exits, "Error: SystemExit: bad usage"),
    ],
)
def test_the_model_is_told_a_tools_real_error(client, swarm, tool, expected):
    assert told(client, swarm, tool) == expected


def fare(key: "Decimal", port: "str", adults: int = 1) -> "Decimal":
    """Tell a fare."""
    return f"{key} {port} {adults}"


class Timetable:
    """Tell a fare."""

    def __call__(self, port: str, adults: int = 1) -> "Decimal":
        return fare("secret", port, adults)

    @functools.cache  # noqa: B019
    def fare(self, port: str, adults: int = 1):
        """Tell a fare."""
        return self(port, adults)


WRAPPED = {
    "positional partial": ("fare", functools.partial(fare, "secret")),
    "keyword partial": ("fare", functools.partial(fare, key="secret")),
    "named partial": ("fare", functools.update_wrapper(functools.partial(fare, "secret"), fare)),
    "cached partial": ("fare", functools.cache(functools.partial(fare, key="secret"))),
    "partial of a cache": ("fare", functools.partial(functools.lru_cache(fare), key="secret")),
    "cached method": ("fare", Timetable().fare),
    "callable object": ("Timetable", Timetable()),
}


@pytest.mark.parametrize("kind", WRAPPED)
def test_a_wrapped_function_is_described_without_its_bound_arguments_and_called(client, swarm, kind):
    name, tool = WRAPPED[kind]
    properties = {"port": {"type": "string"}, "adults": {"type": "integer", "default": 1}}
    parameters = {"type": "object", "properties": properties, "required": ["port"], "additionalProperties": False}
    assert PythonTool(tool).definition["function"] == {"name": name, "description": "Tell a fare.", "parameters": parameters}
    assert told(client, swarm, tool, name, port="Kiel", adults=2) == "secret Kiel 2"
    assert "does not fit" in told(client, swarm, tool, name, port="Kiel", key="guessed")


@pytest.mark.parametrize(
    ("tool", "cause"),
    [(fare, "has no JSON Schema"), (functools.partial(fare, 1, 2, 3, 4), "cannot be read"), (Chart, "of type type")],
)
def test_a_callable_that_cannot_be_described_is_refused(tool, cause):
    with pytest.raises(UsageError, match=cause):
        PythonTool(tool)


def test_a_sync_client_runs_tools_on_its_callers_thread(swarm):
    def query():
        return database.execute("select 12")

    with closing(sqlite3.connect(":memory:")) as database, SyncClient() as client:
        options = {"tools": [query], "run_tools": 1}
        swarm.script = [[("query", {})]]
        assert client.chat("go", **options).text == "[[12]]"
        swarm.script = [[("query", {})]]
        assert list(client.stream_chat("go", **options))[-1].answer.text == "[[12]]"
        swarm.script = [[("query", {})]]
        assert sorted(answer.text for answer in client.chat_many(["go", "go"], **options)) == ["[[12]]", "go"]


def test_each_thread_of_a_sync_client_runs_its_own_tools(swarm):
    both_running = threading.Barrier(2, timeout=60)

    def thread() -> int:
        both_running.wait()
        return threading.get_ident()

    def is_own_thread(_):
        return client.chat("go", tools=[thread], run_tools=1).text == str(threading.get_ident())

    swarm.script = [[("thread", {})]] * 2
    with SyncClient() as client, ThreadPoolExecutor(2) as executor:
        assert list(executor.map(is_own_thread, range(2))) == [True, True]


def test_ctrl_c_in_a_sync_clients_tool_ends_the_request(swarm):
    def interrupted():
        raise KeyboardInterrupt

    history, swarm.script = History(), [[("interrupted", {})]]
    with SyncClient() as client:
        with pytest.raises(KeyboardInterrupt):
            client.chat("go", tools=[interrupted], run_tools=1, history=history)
        assert (history[-1]["content"], client.chat("again").text) == (INTERRUPTED, "again")


def test_a_signal_handlers_exit_during_a_sync_clients_tool_ends_the_program(swarm):
    def terminated():
        signal.raise_signal(signal.SIGTERM)

    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit("shutting down"))
    try:
        with SyncClient() as client, pytest.raises(SystemExit, match="shutting down"):
            told(client, swarm, terminated)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert len(swarm.requests) == 1


async def test_a_clients_timeout_leaves_a_hung_tool_behind(swarm):
    released = threading.Event()

    def hangs():
        released.wait()

    def start_clock(_):
        swarm.deadline._end = asyncio.get_running_loop().time() + 0.05

    swarm.script = [[("hangs", {})]]
    async with Client() as client:
        with pytest.raises(TimedOut):
            await client.chat("go", tools=[hangs], run_tools=1, timeout=60, on_call=start_clock)
    released.set()
