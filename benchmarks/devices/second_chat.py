"""Count what a hybrid prefills for a second request that begins like the first, and time that first request.

    python -m benchmarks devices second_chat --tokenizer VOCABULARY --template TEMPLATE --rpc DIR --runs 0
    python -m benchmarks devices second_chat --tokenizer VOCABULARY --template TEMPLATE --against CHECKOUT

The second request is another chat with the same system prompt, or another question after the same document in one message.
The published files are llama.cpp's models/ggml-vocab-qwen2.gguf and models/templates/Qwen3.5-4B.jinja. The machines are
emulated, and the weights random. llama-server runs on one machine with its defaults, and is only counted.

The counts are the prompt tokens that a server does not report as cached. llama-server keeps a checkpoint 516 tokens before a
prompt's end, and DSD one within its last fifth. So llama-server prefills less if the question is longer than that fifth, but
shorter than 516 tokens.
"""

import argparse
import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.devices import settings
from benchmarks.devices.agent_models import cached_models
from benchmarks.devices.agent_servers import Bed, Server, gateway
from benchmarks.devices.coding_agent import CHAT_PATH, HTTP_PORT, MODEL_NAME, request
from benchmarks.option_types import list_of, positive
from benchmarks.serving.served_swarm import add_against_option
from testbed.emulation.gpu_profiles import LINKS, PROFILES
from testbed.processes import ENDS_WITH_PARENT

WORDS = "the", "and", "of", "to", "in", "is", "it", "on"
"""Each is one token of a real vocabulary."""
CHAT_QUESTION_TOKENS, DOCUMENT_QUESTION_TOKENS = 20, 120
WARM_UP_TOKENS = 2000


@dataclass(frozen=True, slots=True)
class Case:
    """A text of about `tokens` tokens, which is a system prompt or else the beginning of the user's message."""

    is_system: bool
    tokens: int

    def __str__(self) -> str:
        return f"{'system prompt' if self.is_system else 'document'} of {self.tokens}"

    def messages(self, run: int, question: str) -> list[dict[str, str]]:
        """Requests share their text only within one run."""
        shared = f"{run} {self}: {_words(self.tokens, str(run))}"
        asked = f"{question} {_words(CHAT_QUESTION_TOKENS if self.is_system else DOCUMENT_QUESTION_TOKENS, question)}"
        if self.is_system:
            return [{"role": "system", "content": shared}, {"role": "user", "content": asked}]
        return [{"role": "user", "content": f"{shared}\n{asked}"}]


@dataclass(frozen=True, slots=True)
class Answer:
    prompt_tokens: int
    prefilled_tokens: int
    ttft_ms: float


def _parser() -> argparse.ArgumentParser:
    parser = settings.step_parser("second_chat", __doc__)
    add = parser.add_argument
    add("--tokenizer", type=Path, required=True, metavar="FILE", help="a GGUF file with a tokenizer")
    add("--template", type=Path, required=True, metavar="FILE", help="a chat template")
    add("--profile", choices=PROFILES, default="fast-moe", help="(%(default)s)")
    add("--system-tokens", type=list_of(positive), default="1500,20000", metavar="N,...", help="(%(default)s)")
    add("--document-tokens", type=list_of(positive), default="2500", metavar="N,...", help="(%(default)s)")
    add("--runs", type=int, default=5, metavar="N", help="timed first requests of each case (%(default)s)")
    add("--rpc", type=Path, metavar="DIR", help="also count for the llama-server in DIR")
    add_against_option(parser)
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="reused or made (%(default)s)")
    return parser


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    profile = PROFILES[given.profile]
    models = cached_models(given.models, given.tokenizer, given.template, profile.width, is_hybrid=True)
    bed = Bed(models, profile, 2, LINKS["lan"])
    cases = [Case(True, tokens) for tokens in given.system_tokens] + [Case(False, tokens) for tokens in given.document_tokens]
    async with AsyncExitStack() as stack:
        servers = {}
        for suffix, checkout in settings.checkouts(given.against).items():
            started = gateway(stack.enter_context(bed.machines(checkout)), models, ["--speculation", "off"], has_drafter=False)
            servers[f"DSD{suffix}"] = await stack.enter_async_context(started)
        times = await asyncio.to_thread(_time_first_requests, servers, cases, given.runs)
        if given.rpc:
            servers["llama-server"] = await stack.enter_async_context(_llama_server(given.rpc, bed))
        title = f"Emulated: {settings.Setting(given.profile, bed.count)}"
        columns = "case", "", "prompt", "prefilled by the second request", "TTFT of the first, ms"
        table = Table(*columns, title=title, caption="In brackets, DSD's figure over this one")
        for case in cases:
            answers = {name: await asyncio.to_thread(_second_request, server, case) for name, server in servers.items()}
            for name, answer in answers.items():
                print(f"{name}, {case}: {answer.prefilled_tokens} of {answer.prompt_tokens} prefilled", file=sys.stderr)
                prefilled = _beside(answer.prefilled_tokens, answers["DSD"].prefilled_tokens)
                ttft = _beside(median(times[case, name]), median(times[case, "DSD"])) if (case, name) in times else ""
                table.add_row(str(case), name, str(answer.prompt_tokens), prefilled, ttft)
        Console(width=settings.TABLE_WIDTH).print(table)


def _time_first_requests(
    servers: Mapping[str, Server], cases: Sequence[Case], runs: int
) -> dict[tuple[Case, str], list[float]]:
    """Return the TTFTs in ms. The servers take turns in the order A B B A, after their stages have learnt what passes cost."""
    times: dict[tuple[Case, str], list[float]] = {}
    for server in servers.values() if runs else ():
        for run in range(2):
            _ask(server, Case(False, WARM_UP_TOKENS).messages(-2 - run, "One"))
    for run in range(runs):
        for case in cases:
            for name in reversed(list(servers)) if run % 2 else servers:
                times.setdefault((case, name), []).append(_ask(servers[name], case.messages(run, "One")).ttft_ms)
                print(f"{name}, {case}: TTFT {times[case, name][-1]:.0f} ms", file=sys.stderr)
    return times


def _second_request(server: Server, case: Case) -> Answer:
    with server.machines.free_prefill():
        _ask(server, case.messages(-1, "One"))
        return _ask(server, case.messages(-1, "Another"))


def _ask(server: Server, messages: Sequence[Mapping[str, str]]) -> Answer:
    """Block until the server has answered with one token. Raises DsdError."""
    body, started = json.dumps({"model": MODEL_NAME, "messages": messages, "max_tokens": 1}), time.monotonic()
    with request(server.machine, "POST", CHAT_PATH, body) as response:
        usage = json.load(response)["usage"]
    prefilled = usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]
    return Answer(usage["prompt_tokens"], prefilled, 1000 * (time.monotonic() - started))


@asynccontextmanager
async def _llama_server(programs: Path, bed: Bed) -> AsyncIterator[Server]:
    command = programs / "llama-server", "-m", bed.models.target, "-t", 1, "--port", HTTP_PORT
    with replace(bed, count=1).machines() as machines:
        async with machines.all[0].run("llama-server", *ENDS_WITH_PARENT, *map(str, command)) as program:
            try:
                server = Server(machines, program)
                await asyncio.to_thread(server.wait_until_serving, "/health")
                yield server
            finally:
                with suppress(ProcessLookupError):  # It does not end with its stdin.
                    program.process.kill()
                await program.process.wait()


def _words(count: int, seed: str) -> str:
    return " ".join(Random(seed).choices(WORDS, k=count))


def _beside(value: float, own: float) -> str:
    return f"{value:.0f} ({own / value:.2f})"
