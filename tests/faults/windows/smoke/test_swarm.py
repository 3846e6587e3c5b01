"""A pipeline of two nodes with a draft head, on the toy model, and the client's commands."""

import json
import os
import shutil
import sys
import urllib.request

import pytest

from dsd_client.chat_store.store import ChatStore
from dsd_core.system.shell import Shell, command_line, user_shell
from dsd_engine.weights import toy_model
from tests.engine.weights.gguf import tiny_models
from tests.faults.windows.smoke.programs import (
    MODEL,
    Program,
    eventually,
    paste,
    run,
    start_node,
    windows_only,
)

QUESTION = "Mia has 3 shells and finds 4 more. How many shells does she have?"


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    path = tmp_path_factory.mktemp("home") / "Zoë 测试"
    path.mkdir()
    shutil.copyfile(toy_model.HEAD, path / "draft head.gguf")
    return path


@pytest.fixture(scope="module")
def nodes(home):
    with start_node("--layers", "0:4", "--data-dir", home / "first") as first:
        join = first.wait_for("join with").split()[-1]
        options = ["--layers", "4:8", "--data-dir", home / "last", "--draft-head", home / "draft head.gguf", "--join", join]
        with start_node(*options) as last:
            last.wait_for("try: ")
            yield first, last


@pytest.fixture
def swarm(nodes):
    return ["--join", nodes[1].wait_for("join with").split()[-1], "--model", MODEL]


def test_generate_takes_piped_input_and_accepts_drafts_of_the_head(swarm):
    options = ["--drafter", "none", "--max-new-tokens", "32", "--json"]
    options += ["--speculation", "blocking", "--lookahead", "3", "--head-drafts", "only"]
    done = run("-m", "dsd_client", "generate", *swarm, *options, "Answer:", input=f"Question: {QUESTION}".encode())
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert "shells" in result["text"]
    assert result["stats"]["drafts"]["head"]["right"] > 0


def test_the_command_that_a_node_prints_starts_a_chat_with_a_local_gguf(folder):
    file = tiny_models.write("qwen35", folder / "random (1).gguf", chat=True)
    shell = user_shell()
    if shell is Shell.POWERSHELL and "WINEPREFIX" in os.environ:  # Wine has none, and this command suits both.
        shell = Shell.CMD
    with start_node(model=file) as node:
        arguments = node.wait_for("try: ").partition("try: dsd-client")[2].strip()
        client = command_line([sys.executable, "-m", "dsd_client"], shell)
        done = paste(f"{client} {arguments} --max-new-tokens 8", shell, b"Hello\n/stats\n")
    assert (done.returncode, b"8 tokens" in done.stderr) == (0, True), done


@windows_only
def test_chat_works_in_a_console(swarm, home):
    with Program("-m", "dsd_client", "chat", *swarm, "--data-dir", home / "client", on_screen=True) as chat:
        eventually(lambda: "/help for help" in chat.console("screen") or chat.process.poll() is not None)
        chat.console("type", f"Zoë asks:\n{QUESTION}\r")
        eventually(lambda: "tokens/s" in chat.console("screen"))
        chat.console("type", "/exit\r")
        assert chat.wait() == 0
    store = ChatStore(home / "client")
    [header] = store.headers()
    [turn] = store.read(header.id).turns
    assert turn.prompt == f"Zoë asks:\n{QUESTION}"
    assert "shells" in turn.answer.content.text


def test_the_gateway_serves_the_page_and_a_schema_and_stops_cleanly(swarm):
    schema = {"type": "object", "properties": {"ok": {"type": "boolean"}}, "required": ["ok"], "additionalProperties": False}
    form = {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}
    fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
    with Program("-m", "dsd_client", "serve", *swarm, "--port", "0", "--json") as gateway:
        ready = gateway.ready()
        body = {"model": ready["model"], "messages": [{"role": "user", "content": "Zoë?"}], "response_format": form}
        headers = {"Content-Type": "application/json"}
        with fetch(urllib.request.Request(f"{ready['url']}/v1/chat/completions", json.dumps(body).encode(), headers)) as reply:
            assert list(json.loads(json.load(reply)["choices"][0]["message"]["content"])) == ["ok"]
        with fetch(urllib.request.Request(ready["url"], headers={"Accept": "text/html"})) as page:
            assert b"<title>" in page.read()
        gateway.send("ctrl-break")
        assert gateway.wait() == 0
        assert "Traceback" not in gateway.log


def test_a_port_in_use_is_refused(nodes, home):
    address = nodes[0].wait_for("ready: ").split()[-1]
    with start_node("--listen", address, "--data-dir", home / "third") as node:
        assert node.wait() != 0
        assert f"cannot listen on {address}" in node.log
