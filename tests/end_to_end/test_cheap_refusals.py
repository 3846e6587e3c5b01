"""Requests beyond their bounds are refused by a gateway whose memory and CPU time are capped, while it streams."""

import json
import resource
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import psutil
import pytest

from dsd_client.gateway.auth.owner import PAGE_HEADER
from dsd_client.gateway.protocol.bounds import MAX_DEPTH
from tests.end_to_end.test_serve import started  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.faults("commands"), pytest.mark.skipif(sys.platform != "linux", reason="it needs prlimit")]

HI = [{"role": "user", "content": "Hi"}]
HEADERS = {"Content-Type": "application/json", PAGE_HEADER: "1"}
EXTRA_BYTES, EXTRA_SECONDS = 256 << 20, 30
"""The caps beyond what the warm gateway has used. An error for each of 700,000 prompts would take 1 GiB."""


def schema(levels):
    inner = {"type": "string"}
    for _ in range(levels):
        inner = {"type": "object", "properties": {"a": inner}}
    return inner


def chats_with_tool(parameters):
    function = {"name": "f", "parameters": parameters}
    yield "/v1/chat/completions", {"messages": HI, "tools": [{"type": "function", "function": function}]}
    yield "/v1/responses", {"input": "Hi", "tools": [{"type": "function", **function}]}
    yield "/v1/messages", {"messages": HI, "tools": [{"name": "f", "input_schema": parameters}]}
    yield "/api/chat", {"messages": HI, "tools": [{"function": function}], "options": {"num_predict": 1}}


def beyond_bounds():
    empty = [{"role": "user", "content": ""}] * 110_000
    yield from chats_with_tool(schema(400))
    yield "/v1/completions", {"prompt": ["a"] * 700_000}
    yield "/v1/completions", {"prompt": [["a"] * 700] * 1000}
    yield "/completion", {"prompt": ["a"] * 700_000}
    yield "/detokenize", {"tokens": ["a"] * 700_000}
    yield "/infill", {"input_prefix": "", "input_suffix": "", "samplers": ["a"] * 700_000}
    yield "/api/generate", {"prompt": "Hi", "images": ["a"] * 700_000}
    yield "/v1/chat/completions", {"messages": [{"role": "user", "content": [{}] * 30_000}] * 30}
    yield "/v1/chat/completions", {"messages": [{"role": "user", "content": [{}] * 30_000}] * 8}
    yield "/v1/chat/completions", {"messages": HI, "logit_bias": dict.fromkeys(map(str, range(250_000)), "a")}
    yield "/v1/embeddings", {"input": [None] * 700_000}
    yield "/v1/rerank", {"query": "a", "documents": [0] * 700_000}
    yield "/v1/responses", {"input": empty}
    yield "/v1/dsd/chats/import", {"version": 2, "files": {str(key): {} for key in range(300_000)}}
    yield "/v1/dsd/chats/messages", {"prompt": "Hi", "options": {}, "attachments": [{}] * 700_000}
    for path in "/v1/chat/completions", "/v1/messages", "/v1/messages/count_tokens", "/api/chat", "/tokenize":
        yield path, {"messages": empty}


def test_a_refusal_costs_about_as_much_as_parsing(started):  # noqa: F811
    process, url, _ = started
    gateway = psutil.Process(process.pid)

    def cpu_seconds():
        return sum(gateway.cpu_times()[:2])

    def post(path, content):
        return http.post(path, content=content, headers=HEADERS)

    def stream():
        body = {"prompt": "the", "max_tokens": 100, "ignore_eos": True, "stream": True}
        return post("/v1/completions", json.dumps(body)).text

    with httpx.Client(base_url=url, timeout=120) as http, ThreadPoolExecutor(1) as pool:
        for path, body in chats_with_tool(schema((MAX_DEPTH - 4) // 2)):
            response = post(path, json.dumps(body | {"max_tokens": 1}))
            assert response.status_code == 200 or "levels of lists" not in response.text
            assert response.status_code in (200, 400), response.text
        stream()
        post("/v1/dsd/chats/session", "")
        assert http.get("/v1/dsd/chats", headers=HEADERS).status_code == 200
        gateway.rlimit(resource.RLIMIT_DATA, (gateway.memory_info().data + EXTRA_BYTES,) * 2)
        gateway.rlimit(resource.RLIMIT_CPU, (int(cpu_seconds()) + EXTRA_SECONDS,) * 2)
        contents = [(path, json.dumps(body | {"max_tokens": 1}, separators=(",", ":"))) for path, body in beyond_bounds()]
        for path, content in contents:
            before = time.thread_time()
            json.loads(content)
            parsing, before = time.thread_time() - before, cpu_seconds()
            response = post(path, content)
            refusing = cpu_seconds() - before
            print(f"{path}: parsing {parsing:.2f} s, refusing {refusing:.2f} s: {response.text[:120]}")
            assert (response.status_code, "; " in response.text) == (400, True), response.text
            assert refusing < 5 * parsing + 0.5, path
        streaming = pool.submit(stream)
        assert all(post(*each).status_code == 400 for each in contents[4:10])
        assert streaming.result().endswith("data: [DONE]\n\n")
