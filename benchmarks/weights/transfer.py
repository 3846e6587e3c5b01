"""Measure a download of layers from a peer, and what an upload costs a running stream.

    python -m benchmarks weights --model FILE [--part transfer|stream] [--megabits N]

transfer: a founder serves the first half of a GGUF file. This process, without the file or a hub, downloads the header and the
second half over loopback, and writes its span file. A node then serves that file, and its text is compared with that of a node
that has the model's file.

stream: the founder sits behind an emulated link, which its hidden states share with an upload to a third node.
"""

import argparse
import asyncio
import re
import statistics
import tempfile
import threading
import time
import urllib.request
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager
from pathlib import Path
from unittest.mock import patch

import psutil
from huggingface_hub import constants

from dsd_client.client import Client
from dsd_client.conversation_options import ConversationOptions
from dsd_client.emulation.link import Link, Way
from dsd_client.peers.model_choice import find_target
from dsd_client.peers.swarm import Swarm
from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.loader.find import find_model
from testbed.machines.nodes import Machine, node_command, run

NAME = "only-on-the-founder.gguf"
PROMPT = "Here is a long story about a fisherman, his boat and the sea, told by his daughter. Once upon a time"
GREEDY: ConversationOptions = {"speculation": "off", "sampling": SamplingParams(temperature=0.0)}
ONE_WAY_SECONDS = 0.005
IDLE_UPLOAD_SECONDS = 2.0


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, required=True, metavar="FILE", help="such as SmolLM2-1.7B-Instruct-Q4_K_M.gguf")
    parser.add_argument("--part", choices=("transfer", "stream"), help="run only one")
    parser.add_argument("--megabits", type=float, default=20.0, help="of the founder's link, in each direction")
    parser.add_argument("--tokens", type=int, default=48, help="of each completion")
    parser.add_argument("--repeats", type=int, default=3, help="completions before, during and after the upload")
    given = parser.parse_args(arguments)
    model = find_model(str(given.model.resolve()))
    if not isinstance(model, GgufModel) or len(model.weights.files) > 1:
        raise UsageError(f"{given.model} is not one GGUF file; name one")
    second = range(model.shape.num_layers // 2, model.shape.num_layers)
    with tempfile.TemporaryDirectory(prefix="dsd-") as directory:
        _give_file(Path(directory, "founder"), model)
        _give_file(Path(directory, "owner"), model)
        if given.part != "stream":
            await _transfer(Path(directory), model, second, given.tokens)
        if given.part != "transfer":
            await _stream(Path(directory), model, second, given)


def _give_file(home: Path, model: GgufModel) -> None:
    home.mkdir()
    (home / NAME).symlink_to(model.name)


def _has_span(machine: Machine, suffix: str) -> bool:
    return any(machine.home.glob(f"cache/dsd/spans/*/*{suffix}"))


async def _transfer(folder: Path, model: GgufModel, second: range, tokens: int) -> None:
    async with Link() as link:
        metrics = link.address  # a free port
    async with run(folder / "founder", *_founder_command(second, "--metrics", str(metrics))) as founder:
        token = (await founder.result())["join"]
        with patch.object(constants, "HF_HOME", str(folder / "joiner" / "cache")):
            await _download(founder, token, second, metrics, header_bytes=sum(model.weights.files.values()))
        texts = []
        for name in ("joiner", "owner"):
            async with _second_stage(folder / name, token, second) as both, Client(both, model.name) as client:
                texts.append((await client.generate(PROMPT, max_new_tokens=tokens, **GREEDY)).token_ids)
    print(f"equal text: {'yes' if texts[0] == texts[1] else 'NO'}, {len(texts[0])} tokens")


async def _download(founder: Machine, token: str, layers: range, metrics: Address, header_bytes: int) -> None:
    seeds, sent = Seeds.parse([token]), await asyncio.to_thread(sent_bytes, metrics)
    processes = {"joiner": psutil.Process(), "founder": psutil.Process(founder.process.pid)}
    swarm = Swarm(seeds, Secure.from_data_dir(None, seeds.secret))
    try:
        await swarm.roster.served_models()
        with _memory_growth(processes) as growth:
            model = await find_target(None, swarm)
            assert isinstance(model, GgufModel)
            runtime = await asyncio.to_thread(model.runtime, "cpu")
            started, cpu_seconds = time.perf_counter(), -_cpu_seconds(processes)
            await asyncio.to_thread(runtime.download, layers)
            seconds, cpu_seconds = time.perf_counter() - started, cpu_seconds + _cpu_seconds(processes)
    finally:
        await swarm.close()
    sent, span_bytes = await asyncio.to_thread(sent_bytes, metrics) - sent, model.cutter.cut(layers).weight_bytes
    print(f"received: {sent / (span_bytes + header_bytes):.4f} times the {span_bytes / 1e6:.1f} MB of the span plus the header")
    print(f"speed: {span_bytes / seconds / 1e6:.0f} MB/s, verified and on the disk, in {cpu_seconds:.1f} CPU seconds of both")
    print("extra memory: " + ", ".join(f"{nbytes / 1e6:.0f} MB on the {name}" for name, nbytes in growth.items()))


class _Uplink(Link):
    """The founder's link. What its callers receive goes up."""

    uploaded = 0

    def transmit(self, nbytes: int, way: Way, now: float) -> float:
        self.uploaded += nbytes if way is Way.BACK else 0
        return super().transmit(nbytes, way, now)


class _Outward(Link):
    """The path of the founder's own calls, through the same bottleneck."""

    def __init__(self, uplink: Link) -> None:
        super().__init__(delay=uplink.delay, bandwidth=uplink.bandwidth)
        self._uplink = uplink

    def transmit(self, nbytes: int, way: Way, now: float) -> float:
        return Link.transmit(self._uplink, nbytes, Way.BACK if way is Way.THERE else Way.THERE, now)


async def _stream(folder: Path, model: GgufModel, second: range, given: argparse.Namespace) -> None:
    async with AsyncExitStack() as stack:
        uplink = _Uplink(delay=ONE_WAY_SECONDS, bandwidth=given.megabits * 1e6 / 8)
        await stack.enter_async_context(uplink)
        outward = await stack.enter_async_context(_Outward(uplink))
        founder = await stack.enter_async_context(run(folder / "founder", *_founder_command(second, *_behind(uplink))))
        token = (await founder.result())["join"]
        both = await stack.enter_async_context(_second_stage(folder / "owner", token, second, *_behind(outward)))
        client = await stack.enter_async_context(Client(both, model.name))

        async def speeds(repeats: int) -> list[float]:
            return [await _tokens_per_second(client, given.tokens) for _ in range(repeats)]

        await speeds(1)
        alone = await speeds(given.repeats)
        whole = node_command("--join", token, "--layers", f"0:{second.stop}")
        async with run(folder / "downloader", *whole) as downloader:
            while not _has_span(downloader, ".sums"):
                if downloader.process.returncode is not None:
                    await downloader.result()
                await asyncio.sleep(0.1)
            with _upload_megabits(uplink) as rates:
                await asyncio.sleep(IDLE_UPLOAD_SECONDS)
            with _upload_megabits(uplink, rates):
                during = await speeds(given.repeats)
            has_ended = _has_span(downloader, ".gguf")
        alone += await speeds(given.repeats)
    ratio = statistics.median(during) / statistics.median(alone)
    print(f"stream: {statistics.median(alone):.1f} tokens/s alone, and {ratio:.2f} of that during the upload")
    print(f"upload: {rates[0]:.1f} Mbit/s alone, {rates[1]:.1f} beside the stream" + "; IT ENDED EARLY" * has_ended)


async def _tokens_per_second(client: Client, tokens: int) -> float:
    """Return the speed of one stream after its first token."""
    arrivals = []
    async with aclosing(client.stream(PROMPT, max_new_tokens=tokens, **GREEDY)) as chunks:
        async for chunk in chunks:
            arrivals += [time.perf_counter()] * len(chunk.tokens)
    return (len(arrivals) - 1) / (arrivals[-1] - arrivals[0])


def _founder_command(second: range, *options: str) -> list[str]:
    return node_command("--private", "--model", NAME, "--layers", f"0:{second.start}", *options)


@asynccontextmanager
async def _second_stage(home: Path, token: str, layers: range, *options: str) -> AsyncIterator[list[str]]:
    """Run the second stage, and yield the tokens of both."""
    async with run(home, *node_command("--join", token, "--layers", f"{layers.start}:{layers.stop}", *options)) as node:
        yield [token, (await node.result())["join"]]


def _behind(link: Link) -> list[str]:
    link.target = Address("127.0.0.2", link.address.port)
    return ["--listen", str(link.target), "--announce", str(link.address)]


@contextmanager
def _upload_megabits(link: _Uplink, rates: list[float] | None = None) -> Iterator[list[float]]:
    """Append the link's mean rate during the block to `rates`."""
    rates, before, started = rates or [], link.uploaded, time.perf_counter()
    yield rates
    rates.append((link.uploaded - before) * 8e-6 / (time.perf_counter() - started))


@contextmanager
def _memory_growth(processes: dict[str, psutil.Process]) -> Iterator[dict[str, int]]:
    """Sample by how many bytes the resident memory of each process exceeds that at the start of the block."""
    before = {name: process.memory_info().rss for name, process in processes.items()}
    growth, is_done = dict.fromkeys(processes, 0), threading.Event()

    def sample() -> None:
        while not is_done.wait(0.02):
            for name, process in processes.items():
                growth[name] = max(growth[name], process.memory_info().rss - before[name])

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield growth
    finally:
        is_done.set()
        sampler.join()


def _cpu_seconds(processes: dict[str, psutil.Process]) -> float:
    return float(sum(sum(process.cpu_times()[:2]) for process in processes.values()))


def sent_bytes(metrics: Address) -> float:
    """Return the bytes of all the gRPC messages that a node has sent."""
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{metrics}/metrics", timeout=30) as page:
        return sum(map(float, re.findall(r'^\w+_bytes_total\{\w+="sent"\} (\S+)', page.read().decode(), re.MULTILINE)))


if __name__ == "__main__":
    asyncio.run(main())
