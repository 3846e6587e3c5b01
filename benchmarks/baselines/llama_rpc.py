"""Run llama.cpp's RPC backend as a baseline: one server per node, and llama.cpp's own client.

The programs come from a llama.cpp build with `-DGGML_RPC=ON`. A client loads the model for every request.
The user sits at the last server, so that no logits cross a link. The others are behind emulated links.
"""

import asyncio
import os
import re
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from benchmarks.emulation.link_process import LinkProcess
from dsd_client.emulation.local_swarm import spans
from dsd_core.address import Address
from dsd_core.backends.find import find_model
from dsd_core.errors import DsdError, UsageError

SERVER, CLIENT, SPECULATIVE_CLIENT = "ggml-rpc-server", "llama-completion", "llama-speculative-simple"
START_SECONDS = 30.0
RUN_SECONDS = 1200.0
POLL_SECONDS = 0.05
CONTEXT_TOKENS = 4096
OPENMP = {"GOMP_SPINCOUNT": "100000"}
"""As for DSD's workers. By default an idle server's threads would spin on the cores that the next server needs."""
PLAIN_STEPS = re.compile(r" eval time = +[0-9.]+ ms / +([0-9]+) runs")
SPECULATIVE_END = re.compile(r"decoded +[0-9]+ tokens")
DRAFT_START, DRAFT_END = b"\x1b[36m", b"\x1b[37m"
"""With `--color on`, these enclose each accepted draft. The last token of a round follows without colour."""

Output = Sequence[tuple[float, bytes]]
"""The pieces of a program's output, each with the time at which it was read."""


@dataclass(frozen=True, slots=True)
class RpcDrafts:
    """RPC drafts up to K tokens per round, and stops before one whose probability is below P."""

    length: int
    min_probability: float = 0.0

    @classmethod
    def parse(cls, text: str) -> "RpcDrafts":
        """Parse K or K@P."""
        length, _, probability = text.partition("@")
        return cls(int(length), float(probability or 0))

    def __str__(self) -> str:
        return f"k = {self.length}" + (f", p >= {self.min_probability:g}" if self.min_probability else "")


@dataclass(frozen=True, slots=True)
class RpcAnswer:
    """A completion, timed by when llama.cpp printed it. Loading the model is not counted."""

    text: str
    tokens: int
    ttft_seconds: float
    tpot_seconds: float


class LlamaRpc:
    """An async context manager for `nodes` RPC servers, which split the layers of `model` as DSD's nodes do.

    `threads=None` gives each server all cores.
    """

    def __init__(self, programs: Path, model: str, nodes: int, threads: int | None = 1) -> None:
        self._programs = programs
        for name in (SERVER, CLIENT):
            self._program(name)
        self._model = model
        self._threads = str(threads or os.cpu_count())
        self._split = _tensor_split(find_model(model).shape.num_layers, nodes)
        self._links = LinkProcess(nodes)
        self._servers = AsyncExitStack()

    async def __aenter__(self) -> "LlamaRpc":
        async with AsyncExitStack() as servers:
            await servers.enter_async_context(self._links)
            for address in self._links.targets:
                await self._start_server(address, servers)
            self._servers = servers.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._servers.aclose()

    async def tpot_seconds(self, new_tokens: int) -> float:
        """Return the TPOT of a greedy completion of exactly `new_tokens` tokens, without the links."""
        return (await self.generate("w1", new_tokens, options=["--ignore-eos"])).tpot_seconds

    async def generate(
        self,
        prompt: str,
        new_tokens: int,
        *,
        temperature: float = 0.0,
        delay: float | None = None,
        drafter: str | Path | None = None,
        drafts: RpcDrafts | None = None,
        pass_rows: int = 512,
        options: Sequence[str] = (),
    ) -> RpcAnswer:
        """Complete `prompt` over links with a one-way `delay` in seconds; None bypasses them. Raises DsdError.

        With `drafts`, the draft model `drafter` runs in the client. A prefill takes passes of `pass_rows` rows.
        """
        servers = self._links.targets if delay is None else [*self._links.addresses[:-1], self._links.targets[-1]]
        context = str(max(CONTEXT_TOKENS, len(prompt.encode()) + new_tokens + 64))
        arguments = [
            "--model", self._model, "--rpc", ",".join(map(str, servers)), "--gpu-layers", "99", "--fit", "off",
            "--tensor-split", self._split, "--ctx-size", context, "--batch-size", context, "--ubatch-size", str(pass_rows),
            "--threads", self._threads, "--no-escape", "--prompt", prompt,
            "--temp", str(temperature), "--top-k", "0", "--top-p", "1", "--min-p", "0", "--seed", "0", *options,
        ]  # fmt: skip
        if drafts is None:
            name, arguments = CLIENT, [*arguments, "--predict", str(new_tokens), "--no-conversation", "--special", "--perf"]
        else:
            # Near its token limit it shortens its drafts, and each new graph costs round trips. Those rounds are not timed.
            name, arguments = SPECULATIVE_CLIENT, [*arguments, "--predict", str(new_tokens + drafts.length), "--color", "on"]
            arguments += ["--spec-type", "draft-simple", "-md", str(drafter), "-ngld", "0", "-devd", "none"]
            arguments += ["--spec-draft-n-max", str(drafts.length), "--spec-draft-p-min", str(drafts.min_probability)]
        printed, log = await self._run(name, arguments, delay or 0.0)
        counted = (SPECULATIVE_END if drafts else PLAIN_STEPS).search(log)
        if counted is None:
            raise DsdError(f"{name} failed; its last line is {log.strip().splitlines()[-1:]}")
        return timed_rounds(printed, prompt, new_tokens) if drafts else timed_answer(printed, prompt, int(counted[1]) + 1)

    async def _run(self, name: str, arguments: Sequence[str], delay: float) -> tuple[Output, str]:
        """Return a client's output in timed pieces, and its log."""
        await self._links.set_delay(0.0)  # Loading takes a round trip per tensor.
        async with AsyncExitStack() as stack, asyncio.timeout(RUN_SECONDS), asyncio.TaskGroup() as tasks:
            client = await asyncio.create_subprocess_exec(
                self._program(name), *arguments, env=OPENMP | os.environ,
                stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
            )  # fmt: skip
            stack.push_async_callback(_stop, client)
            assert client.stdout is not None
            assert client.stderr is not None
            log, printed = tasks.create_task(client.stderr.read()), list[tuple[float, bytes]]()
            while piece := await client.stdout.read(1 << 16):
                printed.append((time.perf_counter(), piece))
                if len(printed) == 1:  # The echo of the prompt: the model is loaded.
                    await self._links.set_delay(delay)
            await client.wait()
        return printed, log.result().decode(errors="replace")

    def _program(self, name: str) -> Path:
        if not (self._programs / name).exists():
            raise UsageError(f"{self._programs} has no {name}; build llama.cpp with -DGGML_RPC=ON")
        return self._programs / name

    async def _start_server(self, address: Address, servers: AsyncExitStack) -> None:
        server = await asyncio.create_subprocess_exec(
            self._program(SERVER), "--host", address.host, "--port", str(address.port), "--threads", self._threads,
            env=OPENMP | os.environ, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        servers.push_async_callback(_stop, server)
        async with asyncio.timeout(START_SECONDS):
            while True:
                try:
                    _, probe = await asyncio.open_connection(address.host, address.port)
                except ConnectionRefusedError:
                    await asyncio.sleep(POLL_SECONDS)
                else:
                    return probe.close()


def timed_answer(printed: Output, prompt: str, tokens: int) -> RpcAnswer:
    """Time the `tokens` tokens that follow the echo of `prompt` in a client's output. Raises DsdError."""
    pieces = _after_echo(printed, prompt)
    text = b"".join(piece for _, piece in pieces).replace(DRAFT_START, b"").replace(DRAFT_END, b"")
    first_at, last_at = pieces[0][0], pieces[-1][0]
    return RpcAnswer(text.decode(errors="replace"), tokens, first_at - printed[0][0], (last_at - first_at) / max(1, tokens - 1))


def timed_rounds(printed: Output, prompt: str, tokens: int) -> RpcAnswer:
    """Time the rounds of speculation that yield the first `tokens` tokens, or all if the answer ends before. Raises DsdError.

    llama.cpp's own figure includes part of the prefill. This one favours it instead: the drafts that it accepts in its first
    round take no time.
    """
    pieces = _after_echo(printed, prompt)
    unused, count = len(pieces), 0
    for _, piece in pieces[:-1]:  # The last piece is a blank line, which follows the teardown.
        unused -= 1
        ends_round = not piece.endswith(DRAFT_END)
        count += piece.count(DRAFT_END) + ends_round
        if count >= tokens and ends_round:
            break
    return timed_answer(printed[: len(printed) - unused], prompt, count)


def _after_echo(printed: Output, prompt: str) -> Output:
    _, echo, answer = b"".join(piece for _, piece in printed).partition(prompt.encode())
    if not echo or not answer:
        raise DsdError("llama.cpp did not print the prompt and an answer; its tokenizer may change the prompt's text")
    left, pieces = len(answer), []
    for at, piece in reversed(printed):
        if left > 0:
            pieces.append((at, piece[-left:]))
            left -= len(piece)
    return pieces[::-1]


def _tensor_split(layers: int, nodes: int) -> str:
    """Return the shares that put llama.cpp's cuts where DSD's are. It counts the LM head as a layer."""
    shares: list[float] = [len(range(*map(int, span.split(":")))) for span in spans(layers, nodes)]
    shares[0] -= 0.5  # A cut between two layers is safe from rounding.
    shares[-1] += 1.5
    return ",".join(map(str, shares))


async def _stop(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.kill()
    await process.wait()
