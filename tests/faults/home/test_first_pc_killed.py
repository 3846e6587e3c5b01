"""The README's two `dsd up` with real SmolLM2. Their memory is limited as in the tutorial, so that an answer needs both."""

# ruff: noqa: F811

import json
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from huggingface_hub import constants

from dsd_engine.loader.find import find_model
from dsd_node.stage.disk.cache import SAVE_AFTER_SECONDS
from dsd_node.stage.disk.directory import DIRECTORY
from tests.documents.test_documents import blocks
from tests.engine.weights.gguf import tiny_models
from tests.faults.home.machines import lan  # noqa: F401
from tests.faults.home.test_absence import GATEWAY_PORT, response_of
from tests.faults.nat.programs import wait_until

pytestmark = pytest.mark.no_retry

MEMORY_GIB = "0.2"
SECRET = "My lighthouse keeper hides seventeen purple walruses under the staircase."
QUESTION = f"{SECRET} " * 6 + "Write a long story about that."
ANSWER_TOKENS = 200


def answer(pc, messages, tokens, pieces):
    """Stream a whole answer into `pieces`, and return its usage."""
    body = {"messages": messages, "max_tokens": tokens, "ignore_eos": True, "temperature": 0, "stream": True}
    with response_of(pc, GATEWAY_PORT, "/v1/chat/completions", body | {"stream_options": {"include_usage": True}}) as response:
        assert response.status == 200, response.read()
        for line in response:
            if line.startswith(b"data: {"):
                event = json.loads(line.removeprefix(b"data: "))
                assert "error" not in event, event
                pieces += filter(None, (choice["delta"].get("content") for choice in event["choices"]))
    assert event["usage"]["completion_tokens"] == tokens
    return event["usage"]


def entries(pc):
    return {path: path.stat().st_mtime_ns for path in (pc.home / "node" / DIRECTORY).glob("*.prefix")}


def test_a_chat_outlasts_a_kill_of_the_first_pc_stays_cached_and_leaves_no_text_there(smollm2, lan):
    founding, joining = blocks("README.md", "console")[0].splitlines()
    first, second = (lan.machine(name, MEMORY_GIB) for name in ("first", "second"))
    for pc in (first, second):
        del pc.environment["DSD_SESSIONS"]
        pc.environment |= {"HF_HOME": constants.HF_HOME, "HF_HUB_OFFLINE": "1"}
    start_first = founding.removeprefix("first$ dsd up ").split()
    founder = first.up(*start_first)
    member = second.up(*joining.removeprefix("second$ dsd up ").replace("CODE", founder.code).split())
    member.wait_for("^ready: ")

    messages, pieces = [{"role": "user", "content": QUESTION}], []
    with ThreadPoolExecutor(1) as thread:
        answering = thread.submit(answer, second, messages, ANSWER_TOKENS, pieces)
        wait_until(lambda: len(pieces) >= 5 or answering.done())
        founder.kill()
        time.sleep(2)
        assert not answering.done(), answering.result()
        first.up(*start_first)
        earlier = answering.result()

    messages += [{"role": "assistant", "content": "".join(pieces)}, {"role": "user", "content": "And then?"}]
    usage = answer(second, messages, 4, [])
    print(f"{''.join(pieces)!r}\nthe next turn: {usage}")
    assert usage["prompt_tokens_details"]["cached_tokens"] >= earlier["prompt_tokens"] + ANSWER_TOKENS // 2

    wait_until(lambda: entries(first))
    assert first.dsd("down").returncode == 0
    tokens = find_model(smollm2).tokenizer().encode(f" {SECRET}", add_special_tokens=False)[2:8]
    packed = [np.array(tokens, kind).tobytes() for kind in ("<u2", "<u4", "<u8")]
    forms = [b"purple walruses", str(tokens)[1:-1].encode(), *packed]
    contents = {path: path.read_bytes() for path in first.directory.rglob("*") if path.is_file()}
    assert any(path.suffix == ".block" for path in contents)
    assert not [path for path, content in contents.items() if any(form in content for form in forms)]


def test_a_guests_chat_without_history_reaches_no_disk(lan):
    host, guest = lan.machine("host", "1"), lan.machine("guest")
    model = tiny_models.write("llama", host.directory / "model.gguf", chat=True)
    up = host.up(str(model))
    up.wait_for("^ready: ")
    chat = ("chat", *up.invitations[1], "--model", str(model), "--max-new-tokens", "4", SECRET)

    for options, saved in ((("--no-history",), 0), ((), 1)):
        done = guest.dsd(*chat, *options)
        assert done.returncode == 0, done.stderr
        if not saved:
            assert not [path for path in guest.directory.rglob("*") if path.is_file() and b"walruses" in path.read_bytes()]
            time.sleep(3 * SAVE_AFTER_SECONDS)
        wait_until(lambda saved=saved: len(entries(host)) >= saved)
        assert len(entries(host)) == saved
