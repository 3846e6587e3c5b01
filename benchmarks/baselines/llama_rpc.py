"""Run llama.cpp's RPC backend as a baseline: one server per node, and llama.cpp's own client.

The programs come from a llama.cpp build with `-DGGML_RPC=ON`. A client loads the model for every request.
"""

import asyncio
import os
import re
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dsd_client.emulation.local_swarm import spans
from dsd_core.address import Address
from dsd_core.errors import DsdError, UsageError
from dsd_engine.loader.find import find_model
from testbed.emulation.gpu_profiles import USUAL_TOP_K
from testbed.emulation.link_process import LinkProcess
from testbed.processes import KILL, how_it_ended, require_running, spawn_async

SERVER, CLIENT, SPECULATIVE_CLIENT = "ggml-rpc-server", "llama-completion", "llama-speculative-simple"
START_SECONDS = 30.0
RUN_SECONDS = 1200.0
POLL_SECONDS = 0.05
CONTEXT_TOKENS = 4096
OPENMP = {"GOMP_SPINCOUNT": "100000"}
"""As for DSD's workers. By default an idle server's threads would spin on the cores that the next server needs."""
REJECTION_SAMPLING = "--spec-draft-sampling", "probabilistic"
"""Above temperature 0, this gets more drafts accepted than the default, which drafts greedily."""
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


class RpcClient:
    """llama.cpp's client of `nodes` devices, among which it splits the layers of `model` as DSD's nodes do.

    `launcher` is a command that runs the client's command line elsewhere, such as `ip netns exec NAME`.
    """

    def __init__(self, programs: Path, model: str, nodes: int, threads: int = 1, launcher: Sequence[str] = ()) -> None:
        _program(programs, CLIENT)
        self._programs = programs
        self._model = model
        self._threads = threads
        self._launcher = launcher
        self._split = tensor_split(find_model(model).shape.num_layers, nodes)

    async def generate(
        self,
        servers: Sequence[Address],
        on_loaded: Callable[[], Awaitable[None]],
        prompt: str,
        new_tokens: int,
        *,
        temperature: float = 0.0,
        drafter: str | Path | None = None,
        drafts: RpcDrafts | None = None,
        pass_rows: int = 512,
        options: Sequence[str] = (),
    ) -> RpcAnswer:
        """Complete `prompt`. Raises DsdError.

        Loading takes a round trip per tensor, so a caller slows its links only in `on_loaded`. With `drafts`, the draft model
        `drafter` runs in the client. A prefill takes passes of `pass_rows` rows.
        """
        context = str(max(CONTEXT_TOKENS, len(prompt.encode()) + new_tokens + 64))
        arguments = [
            "--model", self._model, *rpc_option(servers), "--gpu-layers", "99", "--fit", "off",
            "--tensor-split", self._split, "--ctx-size", context, "--batch-size", context, "--ubatch-size", str(pass_rows),
            "--threads", str(self._threads), "--no-escape", "--prompt", prompt,
            "--temp", str(temperature), "--top-k", str(USUAL_TOP_K), "--top-p", "1", "--min-p", "0", "--seed", "0", *options,
        ]  # fmt: skip
        if drafts is None:
            name, arguments = CLIENT, [*arguments, "--predict", str(new_tokens), "--no-conversation", "--special", "--perf"]
        else:
            # Near its token limit it shortens its drafts, and each new graph costs round trips. Those rounds are not timed.
            name, arguments = SPECULATIVE_CLIENT, [*arguments, "--predict", str(new_tokens + drafts.length), "--color", "on"]
            arguments += ["--spec-type", "draft-simple", "-md", str(drafter), "-ngld", "0", "-devd", "none"]
            arguments += ["--spec-draft-n-max", str(drafts.length), "--spec-draft-p-min", str(drafts.min_probability)]
            arguments += REJECTION_SAMPLING if temperature else ()
        printed, log = await self._run(name, arguments, on_loaded)
        counted = (SPECULATIVE_END if drafts else PLAIN_STEPS).search(log)
        if counted is None:
            raise DsdError(f"{name} failed; its last line is {log.strip().splitlines()[-1:]}")
        return timed_rounds(printed, prompt, new_tokens) if drafts else timed_answer(printed, prompt, int(counted[1]) + 1)

    async def _run(self, name: str, arguments: Sequence[str], on_loaded: Callable[[], Awaitable[None]]) -> tuple[Output, str]:
        """Return a client's output in timed pieces, and its log."""
        async with AsyncExitStack() as stack, asyncio.timeout(RUN_SECONDS), asyncio.TaskGroup() as tasks:
            starting = spawn_async(
                *self._launcher, _program(self._programs, name), *arguments, env=OPENMP | os.environ, stop=KILL,
                stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
            )  # fmt: skip
            client = await stack.enter_async_context(starting)
            assert client.stdout is not None
            assert client.stderr is not None
            log, printed = tasks.create_task(client.stderr.read()), list[tuple[float, bytes]]()
            while piece := await client.stdout.read(1 << 16):
                printed.append((time.perf_counter(), piece))
                if len(printed) == 1:  # The echo of the prompt: the model is loaded.
                    await on_loaded()
            status = await client.wait()
        logged = log.result().decode(errors="replace")
        if status:
            raise DsdError(f"{name} has ended with {how_it_ended(status)}; its last line is {logged.strip().splitlines()[-1:]}")
        return printed, logged


@asynccontextmanager
async def rpc_server(
    programs: Path,
    address: Address,
    threads: int = 1,
    launcher: Sequence[str] = (),
    new_socket: Callable[[], socket.socket] = socket.socket,
) -> AsyncIterator[None]:
    """Run a server during the block. If `launcher` runs it on another host, `new_socket` must make sockets that reach it."""
    async with spawn_async(
        *launcher, _program(programs, SERVER), "--host", address.host, "--port", str(address.port), "--threads", str(threads),
        env=OPENMP | os.environ, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL, stop=KILL,
    ) as process:  # fmt: skip
        async with asyncio.timeout(START_SECONDS):
            while True:
                require_running(SERVER, process)
                with new_socket() as probe:
                    if not probe.connect_ex((address.host, address.port)):
                        break
                await asyncio.sleep(POLL_SECONDS)
        yield


class LlamaRpc:
    """An async context manager for `nodes` RPC servers on loopback, and their client. `threads=None` gives each all cores.

    The user sits at the last server, so that no logits cross a link. The others are behind proxies that delay.
    """

    def __init__(self, programs: Path, model: str, nodes: int, threads: int | None = 1) -> None:
        self._programs = programs
        self._threads = threads or os.cpu_count() or 1
        self._client = RpcClient(programs, model, nodes, self._threads)
        self._links = LinkProcess(nodes)
        self._servers = AsyncExitStack()

    async def __aenter__(self) -> "LlamaRpc":
        async with AsyncExitStack() as servers:
            await servers.enter_async_context(self._links)
            for address in self._links.targets:
                await servers.enter_async_context(rpc_server(self._programs, address, self._threads))
            self._servers = servers.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._servers.aclose()

    async def tpot_seconds(self, new_tokens: int) -> float:
        """Return the TPOT of a greedy completion of exactly `new_tokens` tokens, without the links."""
        return (await self.generate("w1", new_tokens, options=["--ignore-eos"])).tpot_seconds

    async def generate(self, prompt: str, new_tokens: int, *, delay: float | None = None, **settings: Any) -> RpcAnswer:
        """Like `RpcClient.generate`, over links with a one-way `delay` in seconds. None bypasses them."""
        servers = self._links.targets if delay is None else [*self._links.addresses[:-1], self._links.targets[-1]]
        await self._links.set_delay(0.0)
        return await self._client.generate(servers, lambda: self._links.set_delay(delay or 0.0), prompt, new_tokens, **settings)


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


def rpc_option(servers: Sequence[Address]) -> list[str]:
    """Return the option that names RPC's servers. Their devices come before the client's own."""
    return ["--rpc", ",".join(map(str, servers))] if servers else []


def tensor_split(layers: int, nodes: int) -> str:
    """Return the shares that put llama.cpp's cuts where DSD's are. It counts the LM head as a layer."""
    shares: list[float] = [len(range(*map(int, span.split(":")))) for span in spans(layers, nodes)]
    shares[0] -= 0.5  # A cut between two layers is safe from rounding.
    shares[-1] += 1.5
    return ",".join(map(str, shares))


def _program(programs: Path, name: str) -> Path:
    if not (programs / name).exists():
        raise UsageError(f"{programs} has no {name}; build llama.cpp with -DGGML_RPC=ON")
    return programs / name
