"""Measure prefix caching in long conversations, concurrency with little KV capacity, and single-request speed.

    python -m benchmarks talks [--parts PART ...] [--models NAME ...] [--repeats N] [--lengths N ...] [--clients N] [--tokens N]

    turns   TTFT of a turn in a new session, against a session that stayed open
    http    TTFT of the sixth turn over HTTP, against the second; each request carries the whole conversation
    crowd   clients that request 8,000 tokens and stop at 200, on a node with 16,000 KV tokens; then through a gateway
    alone   time per token of one request, against a checkout of the first release

Compared requests alternate within one run. Ratios are ratios of medians.
"""

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from openai import AsyncOpenAI
from rich.console import Console
from rich.table import Table

from benchmarks.overhead.gateway import gateway
from dsd_client.client import Client
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_core.backends.find import find_model
from dsd_core.backends.llama_cpp.model import GgufModel
from dsd_core.decoding.choice.sampling import SamplingParams

ROOT = Path(__file__).parents[2]
RELEASED = "4dd0394"
MODELS = ["smollm2", "HuggingFaceTB/SmolLM2-135M-Instruct"]
"""The same model on both backends: llama.cpp (Q8_0), then PyTorch."""
PARTS = ("turns", "http", "crowd", "alone")
NODES = 2
KEEP = ("--keep", "30")
STORY = "The fisherman rowed out before dawn, past the {} buoy, and let the nets down where the water was dark. "
QUESTION = " Then tell me, in one short sentence, what he saw on day {} when he looked back at the harbour and the hills."
TURN_TOKENS = 16
"""The number of tokens generated in each timed turn."""
COPIED_BEFORE = 80
"""A prefix that ends this many tokens before the cached one is copied from the prefix cache rather than moved."""
HTTP_TURNS, HTTP_TOKENS = 6, 100
MOST_TOKENS, CROWD_POSITIONS = 8000, 16_000
PATIENCE_SECONDS = 900
"""The time that each concurrent client may wait for admission."""
WITHOUT_DRAFTS = ("--audit", "off", "--speculation", "off")
GREEDY = SamplingParams()


@dataclass(frozen=True, slots=True)
class Given:
    """The command-line options that all parts share."""

    repeats: int
    lengths: Sequence[int]
    clients: int
    tokens: int
    threads: int


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, metavar="PART")
    parser.add_argument("--models", nargs="+", default=MODELS, metavar="NAME")
    parser.add_argument("--repeats", type=int, default=10)
    parser.add_argument("--lengths", type=int, nargs="+", default=[1000, 7500], metavar="N", help="of the talks, in tokens")
    parser.add_argument("--clients", type=int, default=30)
    parser.add_argument("--tokens", type=int, default=200, help="that each client of the crowd writes")
    parser.add_argument("--threads", type=int, default=1, help="of each node")
    given = parser.parse_args(arguments)
    asked = Given(given.repeats, given.lengths, given.clients, given.tokens, given.threads)
    table = Table("what", "measured", "against", "ratio", "goal", title="Long talks")
    measures = {"turns": _turns, "http": _http, "crowd": _crowd, "alone": _alone}
    for model in given.models:
        for part in given.parts:
            await measures[part](model, asked, _Rows(table, Path(model).name))
    Console().print(table)


@dataclass(frozen=True, slots=True)
class _Rows:
    """Adds one model's rows to the result table."""

    table: Table
    model: str

    def add(self, what: str, measured: str, against: str, ratio: str, goal: str) -> None:
        self.table.add_row(f"{self.model}: {what}", measured, against, ratio, goal)
        print(f"{self.model}: {what}: {measured}, {against} ({ratio}; goal {goal})", file=sys.stderr, flush=True)

    def compare(self, what: str, ours: Sequence[float], theirs: Sequence[float], against: str, goal: str) -> None:
        """Add a row that compares the medians of two lists of seconds."""
        here, there = statistics.median(ours), statistics.median(theirs)
        self.add(what, f"{1e3 * here:.0f} ms", f"{against} {1e3 * there:.0f} ms", f"{here / there:.2f}", goal)


def _swarm(model: str, given: Given) -> LocalSwarm:
    """Return a swarm with prefix caching in which one client may use all KV capacity."""
    layers = spans(find_model(model).shape.num_layers, NODES)
    return LocalSwarm(model, layers, threads=given.threads, options=[["--peer-share", "1", *KEEP]] * NODES)


# -- turns -----------------------------------------------------------------------------------------------------------------


async def _turns(model: str, given: Given, rows: _Rows) -> None:
    async with _swarm(model, given) as swarm, Client(swarm.joins, model, audit=None) as client:
        for length in given.lengths:
            again, open_still = await _turns_after(client, length, given.repeats)
            rows.compare(f"a turn after {length} tokens", again, open_still, "never closed", "at most 1.1")


async def _turns_after(client: Client, length: int, repeats: int) -> tuple[list[float], list[float]]:
    """Return the TTFTs in seconds of a conversation's turns, in new sessions and in one that stays open.

    Prefill takes minutes, so the open session starts from a copy of the cached prefix.
    """
    talk = client.target.tokens("".join(STORY.format(number) for number in range(length)))[:length]
    new, same = list[float](), list[float]()
    positions, caller = min(client.target.shape.max_positions, 2 * length + 1000), str(length)
    await client.generate(talk, max_new_tokens=1, sampling=GREEDY, caller=caller)
    begun = talk[:-COPIED_BEFORE]
    async with client.conversation(positions=positions, sampling=GREEDY, caller=caller, beginning=begun) as answers:
        for turn in range(repeats + 1):
            talk += client.target.tokens(QUESTION.format(turn))

            async def in_the_open_session(prompt: Sequence[int] = tuple(talk)) -> list[int]:
                async with aclosing(answers.ask(prompt, max_new_tokens=TURN_TOKENS)) as chunks:
                    async for _ in chunks:
                        pass
                same.append(answers.result.stats.seconds_to_first_token)
                return answers.result.token_ids

            async def in_a_new_session(prompt: Sequence[int] = tuple(talk)) -> list[int]:
                answer = await client.generate(prompt, max_new_tokens=TURN_TOKENS, sampling=GREEDY, caller=caller)
                new.append(answer.stats.seconds_to_first_token)
                return answer.token_ids

            both = [in_the_open_session, in_a_new_session]
            answered = [await ask() for ask in (both if turn % 2 else both[::-1])]
            talk += answered[0]
    return new[1:], same[1:]  # the first turn warms both up


# -- http ------------------------------------------------------------------------------------------------------------------


async def _http(model: str, given: Given, rows: _Rows) -> None:
    seconds: list[list[float]] = []
    async with (
        _swarm(model, given) as swarm,
        gateway(swarm.joins, "--model", model, "--audit", "off") as url,
        AsyncOpenAI(base_url=f"{url}/v1", api_key="none") as openai,
    ):
        for talk in range(given.repeats + 1):
            seconds.append(await _talk_over_http(openai, talk))
    second, sixth = [turns[1] for turns in seconds[1:]], [turns[-1] for turns in seconds[1:]]
    rows.compare("turn 6 over HTTP", sixth, second, "turn 2", "at most 1.5")


async def _talk_over_http(openai: AsyncOpenAI, talk: int) -> list[float]:
    """Return the TTFT in seconds of each turn of a conversation over HTTP."""
    name, messages, taken = (await openai.models.list()).data[0].id, list[dict[str, str]](), list[float]()
    for turn in range(HTTP_TURNS):
        messages.append({"role": "user", "content": f"{talk}. {STORY.format(turn)}Tell me more about the sea that day."})
        started, text = time.perf_counter(), ""
        stream = await openai.chat.completions.create(
            model=name, messages=messages, max_tokens=HTTP_TOKENS, stream=True
        )
        async for chunk in stream:
            said = chunk.choices[0].delta.content if chunk.choices else None
            if said and not text:
                taken.append(time.perf_counter() - started)
            text += said or ""
        messages.append({"role": "assistant", "content": text})
    return taken


# -- crowd -----------------------------------------------------------------------------------------------------------------


async def _crowd(model: str, given: Given, rows: _Rows) -> None:
    found = find_model(model)
    whole, layers = spans(found.shape.num_layers, 1), range(found.shape.num_layers)
    memory = found.runtime("auto", "auto").size(CROWD_POSITIONS).span_bytes(layers) / 2**30
    options = [["--memory", f"{memory:.4f}", *KEEP]]
    async with LocalSwarm(model, whole, threads=given.threads, options=options) as swarm:
        async with AsyncExitStack() as stack:
            clients = [Client(swarm.joins, model, audit=None, timeout=PATIENCE_SECONDS) for _ in range(given.clients)]
            for client in clients:
                await stack.enter_async_context(client)
            written = await asyncio.gather(*(_write(client, index, given.tokens) for index, client in enumerate(clients)))
        _tell_of(rows, f"{given.clients} peers", written)
        async with (
            gateway(swarm.joins, "--model", model, *WITHOUT_DRAFTS, "--timeout", str(PATIENCE_SECONDS)) as url,
            AsyncOpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, timeout=PATIENCE_SECONDS) as openai,
        ):
            name = (await openai.models.list()).data[0].id
            asked = (_write_over_http(openai, name, index, given.tokens) for index in range(given.clients))
            _tell_of(rows, f"{given.clients} callers of a gateway", await asyncio.gather(*asked))


Written = tuple[float, float] | Exception
"""The arrival times of a request's first and last token, or its error."""


async def _write(client: Client, index: int, tokens: int) -> Written:
    first, count = 0.0, 0
    most = min(MOST_TOKENS, client.target.shape.max_positions - 200)
    try:
        async with aclosing(client.stream(_crowd_prompt(index), max_new_tokens=most, speculation="off")) as chunks:
            async for chunk in chunks:
                first, count = first or time.perf_counter(), count + len(chunk.tokens)
                if count >= tokens:
                    break
        return first, time.perf_counter()
    except Exception as error:  # a row says who did not end
        return error


async def _write_over_http(openai: AsyncOpenAI, name: str, index: int, tokens: int) -> Written:
    """Stream a completion over HTTP and disconnect after `tokens` tokens."""
    first, count = 0.0, 0
    try:
        async with await openai.completions.create(
            model=name, prompt=_crowd_prompt(index), max_tokens=MOST_TOKENS, stream=True
        ) as stream:
            async for _ in stream:  # a token each, where nothing drafts
                first, count = first or time.perf_counter(), count + 1
                if count >= tokens:
                    break
        return first, time.perf_counter()
    except Exception as error:
        return error


def _crowd_prompt(index: int) -> str:
    return f"{index}. {STORY.format(index)}Once upon a time"


def _tell_of(rows: _Rows, who: str, written: Sequence[Written]) -> None:
    ended = [each for each in written if not isinstance(each, Exception)]
    for error in {str(each) for each in written if isinstance(each, Exception)}:
        print(error, file=sys.stderr)
    at_once = max((sum(first <= other <= last for first, last in ended) for other, _ in ended), default=0)
    writing = sum(last - first for first, last in ended)
    taken = max(last for _, last in ended) - min(first for first, _ in ended) if ended else 0.0
    at_a_time = writing / max(taken, 1e-9)
    rows.add(who, f"{len(ended)} ended in {taken:.0f} s", f"{at_a_time:.1f} wrote at a time", f"{at_once} at most", "all; 8")


# -- alone -----------------------------------------------------------------------------------------------------------------


async def _alone(model: str, given: Given, rows: _Rows) -> None:
    """Compare one request with the first release. GGUF models are skipped, because that release has only PyTorch."""
    if isinstance(find_model(model), GgufModel):
        return
    with tempfile.TemporaryDirectory() as directory:
        await asyncio.to_thread(_check_out, RELEASED, directory)
        async with _answers_of(ROOT, model, given) as today, _answers_of(Path(directory), model, given) as released:
            for speculation in ("off", "streaming"):
                taken: list[tuple[float, float]] = []
                for turn in range(given.repeats + 1):
                    line = f"64 {speculation} {turn}. {STORY.format(turn)}Once upon a time\n"
                    both = [today, released]
                    seconds = {one: await _ask(one, line) for one in (both if turn % 2 else both[::-1])}
                    taken.append((seconds[today], seconds[released]))
                ours, theirs = (list(each) for each in zip(*taken[1:], strict=True))
                rows.compare(f"a token of one answer, {speculation}", ours, theirs, "first release", "at most 1.05")


def _check_out(commit: str, directory: str) -> None:
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "--extract", "--directory", directory], input=archive.stdout, check=True)


@asynccontextmanager
async def _answers_of(source: Path, model: str, given: Given) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a process that runs a swarm and client of the release in `source`."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-P", str(ROOT / "benchmarks" / "rivals" / "lone_answers.py"), model, str(NODES), str(given.threads),
        cwd=source, env=os.environ | {"PYTHONPATH": str(source)},
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        if not await process.stdout.readline():
            raise RuntimeError(f"the release in {source} did not start")
        yield process
    finally:
        process.stdin.close()
        await process.wait()


async def _ask(process: asyncio.subprocess.Process, line: str) -> float:
    """Send one request to a release's process and return its seconds per token."""
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(line.encode())
    return float(await process.stdout.readline())


if __name__ == "__main__":
    asyncio.run(main())
