"""The SDK as a user's editor and type checker see it."""

import inspect
import re
import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest

import dsd_client
from dsd_client import Client, SyncClient
from dsd_client.processing.reasoning_effort import EFFORTS
from dsd_client.swarm.conversation_options import AcceptanceMode
from dsd_core.speculation.acceptance.acceptance import MODES

ROOT = Path(__file__).parents[3]
MANUAL = (ROOT / "docs/PYTHON.md").read_text()
PROGRAM = """
from typing import Any, Literal, assert_type
from pydantic import BaseModel
from dsd_client import Client, DsdError, History, Message, PeerView, Result, SyncClient, Tool, image_part
from dsd_client import Mesage  # wrong

class Order(BaseModel):
    item: str

def stock(item: str) -> int:
    return 7

async def main(client: KIND, parsed: list[dict[str, Any]]) -> None:
    messages: list[Message] = [{"role": "user", "content": [image_part(b""), {"type": "text", "text": "hi"}]}]
    tools: list[Tool] = [stock, {"type": "function", "function": {"name": "tide"}}]
    answer = AWAIT client.chat(messages, tools=tools, run_tools=4, on_call=print, history=History(), reasoning_effort="low")
    messages += [answer.message, *(call.reply(call.run()) for call in answer.calls)]
    AWAIT client.chat([*parsed, {"role": "user", "content": "hi"}], tools=parsed, history=parsed, sampling={"top_k": 5})
    assert_type((AWAIT client.chat(parsed, schema=list[Order])).value, list[Order] | None)
    assert_type((AWAIT client.chat("hi", schema={"type": "object"})).value, Any)
    assert_type((AWAIT client.chat("hi", schema=Order)).result, Result)
    assert_type(AWAIT client.peers(), list[PeerView])
    assert_type(AWAIT client.generate("hi", acceptance="adaptive", schema=Literal["a"]), Result)
    ASYNC with client.stream_chat("hi", schema=Order) as stream:
        assert_type(stream.answer.value, Order | None)
    ASYNC for each in client.chat_many(["hi"], schema=Order):
        if not isinstance(each, DsdError):
            assert_type(each.value, Order | None)
    ASYNC for result in client.generate_many(["hi"]):
        assert_type(result, Result | DsdError)
    AWAIT client.chat([{"role": "usr", "content": "hi"}])  # wrong
    AWAIT client.chat([{"rol": "user", "content": "hi"}])  # wrong
    AWAIT client.chat([{"role": "user", "contnt": "hi"}])  # wrong
    AWAIT client.chat("hi", tools=[{"type": "function", "function": {"nam": "tide"}}])  # wrong
    AWAIT client.chat("hi", acceptance="adaptiv")  # wrong
    AWAIT client.chat("hi", reasoning_effort="hihg")  # wrong
    AWAIT client.chat("hi", sytem="Be brief.")  # wrong
    AWAIT client.generate("hi", speculation="of")  # wrong
    AWAIT client.generate("hi", sampling={"heat": 1})  # wrong
    client.stream("hi", head_drafts="on")  # wrong
    client.chat_many(["hi"], history=History())  # wrong
    client.survey  # wrong
    KIND(retris=2)  # wrong
"""


def members(kind):
    return {name for name in dir(kind("127.0.0.1:1")) if not name.startswith("_")}


def test_both_clients_show_exactly_the_documented_members():
    table = MANUAL.partition("| call | returns |")[2].partition("\n\n")[0]
    calls = " ".join(row.split("|")[1] for row in table.splitlines() if row)
    assert members(Client) == members(SyncClient) == set(re.findall(r"`(?:await )?(\w+)", calls))


@pytest.mark.parametrize("name", ["__init__", *sorted(members(Client) - {"target", "conversation"})])
def test_each_call_has_the_same_arguments_on_both_clients(name):
    assert inspect.signature(getattr(SyncClient, name)).parameters == inspect.signature(getattr(Client, name)).parameters


def test_the_manual_names_every_export():
    assert [name for name in dsd_client.__all__ if not re.search(rf"\b{name}\b", MANUAL)] == []


def test_the_types_of_modes_list_all_that_exist():
    assert get_args(AcceptanceMode) == MODES
    assert get_args(dsd_client.ReasoningEffort) == ("none", *EFFORTS)


@pytest.mark.faults("commands")
def test_mypy_finds_exactly_the_mistakes(tmp_path):
    for kind, wait, prefix in (("Client", "await ", "async "), ("SyncClient", "", "")):
        (tmp_path / f"{kind}.py").write_text(PROGRAM.replace("KIND", kind).replace("AWAIT ", wait).replace("ASYNC ", prefix))
    command = [sys.executable, "-m", "mypy", *tmp_path.glob("*.py")]
    printed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600).stdout
    wrong = [str(number) for number, line in enumerate(PROGRAM.splitlines(), start=1) if line.endswith("# wrong")]
    found = set(re.findall(r"(\w+)\.py:(\d+): error", printed))
    assert found == {(kind, number) for kind in ("Client", "SyncClient") for number in wrong}, printed
