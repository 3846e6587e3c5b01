"""The jobs that go through the HTTP APIs."""

import json
from typing import Any

from benchmarks.features import inputs
from benchmarks.features.dialects import OPENAI, RESPONSES, Api, Json
from benchmarks.features.inputs import MESSAGE_WORDS, user
from benchmarks.features.rig import LONG_CONTEXT, SHORT_CONTEXT, Run, require, require_output
from testbed import pdfs
from testbed.pictures import picture

ANSWER_TOKENS = 16
"""The least that every API lets a request ask for."""


async def post(run: Run, path: str, body: Json, *, context: int = LONG_CONTEXT, status: int = 200) -> str:
    """Time one request, and return the text of its response. Of a job's requests, the last one counts."""
    server, content = await run.server(context), json.dumps(body)
    with run.timing(server):
        response = await server.http.post(path, content=content, headers={"Content-Type": "application/json"})
    require(response.status_code == status, response.text)
    return response.text


async def ask(run: Run, path: str, body: Json) -> Any:
    return json.loads(await post(run, path, body))


# -- prompts ---------------------------------------------------------------------------------------------------------------


async def chat(run: Run, api: Api, *, turns: int = 1, has_tools: bool = False) -> None:
    """Send a history or a list of tools, and then again with each further turn."""
    messages = inputs.conversation(run, 0 if has_tools else run.size)
    functions = inputs.functions(run) if has_tools else ()
    for _ in range(turns):
        answer = await ask(run, api.path, api.body(messages, ANSWER_TOKENS, functions))
        require(api.prompt_tokens(answer) > MESSAGE_WORDS * run.size, answer)
        messages += inputs.conversation(run, 2)[1:]


async def truncate(run: Run, api: Api) -> None:
    body = api.body(inputs.conversation(run, run.size), ANSWER_TOKENS, truncation="auto")
    answer = await post(run, api.path, body, context=SHORT_CONTEXT)
    require(min(MESSAGE_WORDS * run.size, SHORT_CONTEXT // 4) < api.prompt_tokens(json.loads(answer)) < SHORT_CONTEXT, answer)
    require_output(answer, ANSWER_TOKENS)


async def count(run: Run, script: str) -> None:
    answer = await ask(run, "/v1/messages/count_tokens", {"messages": [user(inputs.SCRIPTS[script](run))]})
    require(answer["input_tokens"] > run.size // 8, answer)


async def tokenize(run: Run) -> None:
    answer = await ask(run, "/tokenize", {"content": run.prose(run.size)})
    require(len(answer["tokens"]) >= run.size, answer)


async def detokenize(run: Run) -> None:
    answer = await ask(run, "/detokenize", {"tokens": [ord("a")] * run.size})
    require(answer["content"] == "a" * run.size, answer)


async def infill(run: Run) -> None:
    body = {"input_prefix": run.prose(run.size), "input_suffix": run.prose(20), "n_predict": ANSWER_TOKENS}
    require_output((await ask(run, "/infill", body))["content"], ANSWER_TOKENS)


async def schema(run: Run, shape: str) -> None:
    name = f"k{run.random.randrange(10**6)}"
    form = {"type": "json_schema", "json_schema": {"name": name, "schema": inputs.SCHEMAS[shape](name, run.size)}}
    answer = await ask(run, OPENAI.path, OPENAI.body([user("Hi")], ANSWER_TOKENS, response_format=form))
    require(name in answer["choices"][0]["message"]["content"], answer)


async def refuse(run: Run, field: str) -> None:
    """Send a list beyond its limit, or a history beyond the context."""
    path, item = {"prompt": ("/v1/completions", "a"), "messages": (OPENAI.path, user(""))}[field]
    answer = await post(run, path, {field: [item] * run.size}, context=SHORT_CONTEXT, status=400)
    require("send fewer" in answer or "context_length_exceeded" in answer, answer)


# -- output ----------------------------------------------------------------------------------------------------------------


async def stream(run: Run, api: Api, kind: str) -> None:
    """Stream `text`, `reasoning` or a `call`."""
    functions = [inputs.writing_function(run.size)] if kind == "call" else []
    tokens = run.size if run.is_rival and not functions else inputs.token_limit(kind, run.size)
    body = api.body([user(run.prose(5))], tokens, functions, stream=True, **(api.thinking if kind == "reasoning" else {}))
    events = await post(run, api.path, body, context=SHORT_CONTEXT)
    require(api.marks[kind] in events, events)
    require_output(events, run.size - 1)


async def stream_custom_call(run: Run) -> None:
    tools = [{"type": "custom", "name": "write"}]
    body = RESPONSES.body([user(run.prose(5))], inputs.token_limit("call", run.size), stream=True, tools=tools)
    events = (await post(run, RESPONSES.path, body, context=SHORT_CONTEXT)).splitlines()
    require_output("".join(line for line in events if "custom_tool_call_input.delta" in line), run.size)


async def stream_raw(run: Run, path: str) -> None:
    body = {"prompt": run.prose(5), "max_tokens" if path.startswith("/v1") else "n_predict": run.size, "stream": True}
    require_output(await post(run, path, body, context=SHORT_CONTEXT), run.size)


async def logprobs(run: Run) -> None:
    answer = await ask(run, OPENAI.path, OPENAI.body([user(run.prose(5))], 64, logprobs=True, top_logprobs=run.size))
    require([len(token["top_logprobs"]) for token in answer["choices"][0]["logprobs"]["content"]] == [run.size] * 64, answer)


async def choices(run: Run) -> None:
    answer = await ask(run, OPENAI.path, OPENAI.body([user(run.prose(5))], ANSWER_TOKENS, n=run.size))
    require(answer["usage"]["completion_tokens"] == run.size * ANSWER_TOKENS, answer)


async def stops(run: Run) -> None:
    body = OPENAI.body([user(run.prose(5))], 100, stop=[f"{run.prose(2)}!" for _ in range(run.size)])
    require_output(await post(run, OPENAI.path, body), 100)


# -- files and vectors -----------------------------------------------------------------------------------------------------


async def text_file(run: Run) -> None:
    text = run.prose(run.size * 200)
    answer = await ask(run, "/v1/dsd/documents", {"file_data": pdfs.data_url(text.encode(), "text/plain")})
    require(text in answer["text"], answer)


async def pdf(run: Run) -> None:
    pages = pdfs.full_pages(run.size, run.random.randrange(10**9))
    answer = await ask(run, "/v1/dsd/documents", {"file_data": pdfs.data_url(pdfs.text_pdf(*pages))})
    require(all(page in answer["text"] for page in pages), answer)


async def images(run: Run) -> None:
    files = (picture(index % 5, (run.random.randrange(600, 700), run.random.randrange(400, 500))) for index in range(run.size))
    parts = [{"type": "image_url", "image_url": {"url": pdfs.data_url(file, "image/png")}} for file in files]
    answer = await ask(run, OPENAI.path, OPENAI.body([user(parts)], ANSWER_TOKENS))
    require(OPENAI.prompt_tokens(answer) > 16 * run.size, answer)


async def embed(run: Run, path: str) -> None:
    answer = await ask(run, path, {"input": [run.prose(8) for _ in range(run.size)]})
    require(len(answer.get("data") or answer["embeddings"]) == run.size, answer)


async def rerank(run: Run) -> None:
    documents = [*(run.prose(8) for _ in range(run.size - 1)), "Bees make honey."]
    answer = await ask(run, "/v1/rerank", {"query": "What do bees make?", "documents": documents})
    require(answer["results"][0]["index"] == run.size - 1, answer)
