"""The jobs that go through the Python SDK, in this process."""

from typing import Any

from benchmarks.features import inputs
from benchmarks.features.api_jobs import ANSWER_TOKENS
from benchmarks.features.dialects import OPENAI
from benchmarks.features.rig import Run, require, require_output
from dsd_client import ChatAnswer

GREEDY: dict[str, Any] = {"speculation": "off", "temperature": 0}


async def chat(run: Run, *, turns: int = 1, has_tools: bool = False) -> None:
    client, server = await run.rig.client(), await run.server()
    messages: Any = inputs.conversation(run, 0 if has_tools else run.size)
    tools: Any = list(map(OPENAI.tool, inputs.functions(run))) if has_tools else []
    for _ in range(turns):
        with run.timing(server, is_local=True):
            answer = await client.chat(messages, tools=tools, max_tokens=ANSWER_TOKENS, **GREEDY)
        require(answer.stats.prompt_tokens > inputs.MESSAGE_WORDS * run.size, answer)
        messages += inputs.conversation(run, 2)[1:]


async def stream(run: Run, kind: str) -> None:
    client, server = await run.rig.client(), await run.server()
    tools: Any = [OPENAI.tool(inputs.writing_function(run.size))] if kind == "call" else []
    options = {"max_tokens": inputs.token_limit(kind, run.size), "template": {"enable_thinking": kind == "reasoning"}}
    with run.timing(server, is_local=True):
        async for chunk in client.stream_chat(run.prose(5), tools=tools, **GREEDY | options):
            answer = chunk.answer
    calls = "".join(call.arguments for call in answer.calls)
    require_output({"text": answer.text, "reasoning": answer.thoughts, "call": calls}[kind], run.size - 1)


async def batch(run: Run) -> None:
    client, server = await run.rig.client(), await run.server()
    questions = [run.prose(inputs.MESSAGE_WORDS) for _ in range(run.size)]
    with run.timing(server, is_local=True):
        answers = [each async for each in client.chat_many(questions, schema=bool, max_tokens=ANSWER_TOKENS, **GREEDY)]
    require(sum(isinstance(each, ChatAnswer) and isinstance(each.value, bool) for each in answers) == run.size, answers)


async def score(run: Run) -> None:
    client, server = await run.rig.client(), await run.server()
    with run.timing(server, is_local=True):
        scores = await client.score(run.prose(run.size))
    require(len(scores.tokens) >= run.size - 1 and scores.log_likelihood < 0, scores)


async def embed(run: Run) -> None:
    client, texts = await run.rig.client(), [run.prose(8) for _ in range(run.size)]
    with run.timing():
        vectors = await client.embed(texts)
    require(len(vectors) == run.size, vectors)
