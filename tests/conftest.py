"""A tiny random target with a tokenizer of its own, a drafter that often agrees with it, and swarms of in-process nodes.

PyTorch and transformers are imported on first use, since that takes longer than most test files.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import secrets
import signal
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, ClassVar

import grpc.aio
import numpy as np
import pytest
import pytest_asyncio
from grpc_health.v1 import health_pb2_grpc
from hypothesis import HealthCheck, settings
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from dsd_core.address import Address
from dsd_core.errors import ModelNotFound
from dsd_core.membership.ids import PeerId
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.transport import Secure, Transport
from dsd_core.speculation.ids import ROOT
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_core.wire.v1 import peer_pb2_grpc, prefixes_pb2_grpc, stage_pb2_grpc
from dsd_engine.llama_cpp.native import installed_build
from dsd_engine.llama_cpp.trials import device_speeds
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Model, Runtime, SessionKvCache, Span
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.membership.peer_service import PeerService
from dsd_node.metrics import Metrics
from dsd_node.rpc import stage as service
from dsd_node.rpc.health import HealthService
from dsd_node.rpc.interceptor import Admission
from dsd_node.rpc.prefixes import PrefixService
from dsd_node.rpc.stage import StageService, kv_budget_bytes
from dsd_node.stage.disk.cache import DiskPrefixCache
from dsd_node.stage.known_chats import KnownChats
from dsd_node.stage.scheduler import Scheduler

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerFast

pytest_plugins = (
    "tests.tiers", "tests.retries", "tests.starts", "tests.freed_memory", "tests.default_library", "tests.releases",
    "tests.virtual_gpu",
)  # fmt: skip

os.environ["OMP_NUM_THREADS"] = "1"  # of whatever tests start: processes are not to take the cores from each other
os.environ["DSD_NO_PORT_MAPPING"] = "1"  # Only faults/nat may talk to a router, inside its own network namespaces.
# Property tests are seeded, and a busy host fails none.
settings.register_profile("seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("seeded")
# A script's background job ignores Ctrl-C, and so would the processes that tests interrupt.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

LAYERS = 4
POSITIONS = 512
TICK_SECONDS = 0.01
"""The step of `time_limit`. A busy host delays a process by several times as much."""
END = "<|end|>"
SHAPE: dict[str, Any] = {
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": LAYERS,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "max_position_embeddings": POSITIONS,
    "initializer_range": 0.4,
    "bos_token_id": None,
    "eos_token_id": 0,
    "pad_token_id": 0,
}
TEXT = [
    "the quick brown fox jumps over the lazy dog",
    "question: how many shells does mia have? answer: ",
    "naïve café, 日本語 🙂🚀",
]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """One event loop for all tests: that is how gRPC's asyncio form wants a process to be."""
    for item in items:
        if isinstance(item, pytest.Function) and inspect.iscoroutinefunction(inspect.unwrap(item.obj)):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@pytest.fixture(scope="session", autouse=True)
def keys_of_our_own(tmp_path_factory: pytest.TempPathFactory) -> None:
    """No test touches the keys of whoever runs it, or meets a peer that another run has met."""
    os.environ["XDG_DATA_HOME"] = str(tmp_path_factory.mktemp("data"))
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))


@pytest.fixture(autouse=True)
def forget_leased_library() -> Iterator[None]:
    """A process keeps the llama.cpp build that it first finds, so one test's stand-in would reach the later tests."""
    yield
    installed_build.leased_library.cache_clear()


@pytest.fixture(autouse=True)
def forget_device_speeds() -> None:
    """A process times each kind of device once, so one test's timings would change the plans of later tests."""
    device_speeds._measured.clear()


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    """A command that runs in this process sets the log levels, and logs to a stream that closes with its test."""
    names = "", "dsd_core", "dsd_engine", "dsd_node", "dsd_client", "huggingface_hub.utils._http"
    loggers = [logging.getLogger(name) for name in names]
    levels = [logger.level for logger in loggers]
    yield
    for logger, level in zip(loggers, levels, strict=True):
        logger.setLevel(level)
    for handler in logging.root.handlers[:]:
        if type(handler) is logging.StreamHandler:
            logging.root.removeHandler(handler)


@pytest.fixture(autouse=True)
def repeatable_seeds(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give requests without a seed the same seeds in every run of a test, so that no test passes or fails by chance."""
    monkeypatch.setattr(secrets, "randbits", Random(request.node.nodeid).getrandbits)


# -- models ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class TinyModel:
    """A whole model, to compare with, and the directory where it is saved."""

    near_tie: ClassVar[float] = 1e-4
    """Nats within which a choice may fall otherwise than with transformers."""

    model: PreTrainedModel
    directory: Path

    def __str__(self) -> str:
        return str(self.directory)

    @property
    def source(self) -> Model:
        from dsd_engine.pytorch.model import resolve

        return resolve(str(self.directory))

    def runtime(self, **options: Any) -> Runtime:
        return self.source.runtime("cpu", **options)

    @cached_property
    def tokenizer(self) -> PreTrainedTokenizerFast:
        from transformers import PreTrainedTokenizerFast

        return PreTrainedTokenizerFast.from_pretrained(self.directory)

    def greedy(self, prompt: Sequence[int], new_tokens: int, *, eos: int | None = None, **options: Any) -> Reference:
        """Return the tokens that transformers generates, and how near each choice was to falling otherwise."""
        import torch

        with torch.no_grad():
            output = self.model.generate(
                torch.tensor([list(prompt)]),
                attention_mask=torch.ones(1, len(prompt), dtype=torch.long),
                max_new_tokens=new_tokens,
                do_sample=False,
                eos_token_id=eos,
                output_scores=True,
                return_dict_in_generate=True,
                **options,
            )
        margins = [float(torch.diff(scores[0].topk(2).values.flip(0))) for scores in output.scores]
        return Reference(output.sequences[0, len(prompt) :].tolist(), margins, self.near_tie)

    def sampled(self, prompt: Sequence[int], new_tokens: int, sampling: SamplingParams) -> Reference:
        """Return the whole model's answer under the noise of a swarm's answers."""
        import torch

        tokens, margins = list(prompt), []
        for _ in range(new_tokens):
            with torch.no_grad():
                logits = self.model(torch.tensor([tokens])).logits[0, -1].numpy()
            found = verdict(ROOT, logits, ChoiceRule(sampling), position=len(tokens), history=np.array(tokens))
            tokens.append(found.choice)
            margins.append(found.margin)
        return Reference(tokens[len(prompt) :], margins, self.near_tie)


@dataclass(frozen=True)
class Reference:
    """An answer of transformers. `margins` in nats, one for each token."""

    token_ids: list[int]
    margins: list[float]
    near_tie: float

    def assert_same(self, token_ids: Sequence[int]) -> None:
        """Equal token for token, or up to a choice that is a tie to the engine's precision."""
        if list(token_ids) == self.token_ids:
            return
        assert len(token_ids) == len(self.token_ids)
        pairs = zip(token_ids, self.token_ids, strict=True)
        first = next(index for index, (ours, theirs) in enumerate(pairs) if ours != theirs)
        print(f"near tie at token {first}: margin {self.margins[first]}")
        differing = f"token {first} is {token_ids[first]}, transformers chose {self.token_ids[first]}"
        assert self.margins[first] < self.near_tie, differing


def build_tokenizer() -> PreTrainedTokenizerFast:
    """Bytes, and a few merges: some tokens are words, some are halves of characters."""
    from transformers import PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=320, special_tokens=[END], initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()), show_progress=False
    )
    tokenizer.train_from_iterator(TEXT, trainer)
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END, clean_up_tokenization_spaces=False)


@pytest.fixture
def random_text_is_prose(monkeypatch: pytest.MonkeyPatch) -> None:
    """A random model writes one endless word, which would be exact throughout. Of its Markdown, only fences still count.

    Its tokens are mostly single letters, of which nearly half could begin a negation.
    """
    monkeypatch.setattr("dsd_client.swarm.session.token_classes.may_negate", lambda _: False)
    monkeypatch.setattr("dsd_client.swarm.session.token_classes.negation_starts", lambda _: frozenset())
    monkeypatch.setattr("dsd_core.speculation.acceptance.zones.Zones.allows", lambda zones, *_: not zones._read().is_fenced)


def build_model(family: str, vocab_size: int, **settings: Any) -> PreTrainedModel:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(11)
    config = AutoConfig.for_model(family, **SHAPE | {"vocab_size": vocab_size} | settings)
    model: PreTrainedModel = AutoModelForCausalLM.from_config(config).eval()
    return model


def save(model: PreTrainedModel, tokenizer: PreTrainedTokenizerFast, directory: Path) -> TinyModel:
    model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    return TinyModel(model, directory)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Streams hardly wait for a session that will never open."""
    monkeypatch.setattr(service, "OPENING_SECONDS", 0.01)


@pytest.fixture(scope="session")
def quiet() -> None:
    import torch
    from transformers.utils import logging

    import dsd_engine.pytorch.span  # noqa: F401 - a simulation patches only what is imported

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    torch.set_num_threads(1)


@pytest.fixture(scope="session")
def tokenizer() -> PreTrainedTokenizerFast:
    return build_tokenizer()


@pytest.fixture(scope="session")
def target(quiet: None, tokenizer: PreTrainedTokenizerFast, tmp_path_factory: pytest.TempPathFactory) -> TinyModel:
    """Four layers of Qwen3, greedy by default, which end an answer with END."""
    return save(build_model("qwen3", len(tokenizer)), tokenizer, tmp_path_factory.mktemp("target"))


@pytest.fixture(scope="session")
def drafter(target: TinyModel, tokenizer: PreTrainedTokenizerFast, tmp_path_factory: pytest.TempPathFactory) -> TinyModel:
    """The target with some noise on its weights: right often, not always."""
    import torch

    model = build_model("qwen3", len(tokenizer))
    torch.manual_seed(5)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter) * 0.02)
    return save(model, tokenizer, tmp_path_factory.mktemp("drafter"))


@pytest.fixture(scope="session")
def stranger(quiet: None, tokenizer: PreTrainedTokenizerFast, tmp_path_factory: pytest.TempPathFactory) -> TinyModel:
    """Another model with the target's tokenizer."""
    return save(build_model("llama", len(tokenizer)), tokenizer, tmp_path_factory.mktemp("stranger"))


@pytest.fixture(scope="session")
def smollm2() -> str:
    """A real model's name. Tests that want it are left out where neither the cache nor the hub has it."""
    try:
        find_model("smollm2")
    except ModelNotFound as error:
        pytest.skip(str(error))
    return "smollm2"


# -- nodes in this process ---------------------------------------------------------------------------------------------


class WatchedEngine(Scheduler):
    """Knows all memory that it ever promised."""

    def __init__(self, span: Span) -> None:
        super().__init__(span)
        self.stores: list[SessionKvCache] = []

    async def _allocated(self, allocation: asyncio.Future[SessionKvCache], *, is_new: bool = True) -> SessionKvCache:
        kv_cache = await super()._allocated(allocation, is_new=is_new)
        if is_new:
            self.stores.append(kv_cache)
        return kv_cache

    @asynccontextmanager
    async def held_up(self) -> AsyncIterator[None]:
        """Somebody else has the turn meanwhile."""
        go_on = threading.Event()
        holding = asyncio.create_task(self.run(go_on.wait))
        await asyncio.sleep(0)
        try:
            yield
        finally:
            go_on.set()
            await holding

    @property
    def reserved_bytes(self) -> int:
        return sum(store.nbytes for store in self.stores)


@dataclass
class InProcessNode:
    """A stage behind a real socket."""

    service: StageService
    engine: WatchedEngine
    admission: Admission
    server: grpc.aio.Server
    address: str
    peer: PeerId
    metrics: Metrics
    stopped: bool = False

    @property
    def sessions(self) -> int:
        return len(self.service.sessions.running)

    async def kill(self) -> None:
        """Go away without a word to anybody: connections break, as when a process dies."""
        self.stopped = True
        await self.server.stop(None)
        await self.service.close()
        self.engine.close()


@dataclass
class InProcessSwarm:
    nodes: list[InProcessNode] = field(default_factory=list)

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.nodes]

    @property
    def sessions(self) -> int:
        return sum(node.sessions for node in self.nodes)

    @property
    def reserved_bytes(self) -> int:
        return sum(node.engine.reserved_bytes for node in self.nodes)

    async def start(
        self,
        model: TinyModel,
        layers: range,
        limits: Limits | Callable[[Span], Limits] | None = None,
        transport: Transport | None = None,
        peers: PeerService | None = None,
        port: int = 0,
        keep_seconds: float = 0.0,
        disk_cache: tuple[Path, int] | None = None,
        links: bool = False,
        **options: Any,
    ) -> InProcessNode:
        source = model.source
        engine = WatchedEngine(model.runtime(**options).load(layers))
        transport = transport or Secure.from_data_dir(None)
        limits = limits(engine.span) if callable(limits) else limits
        quotas = Quotas(limits or Limits(kv_budget_bytes(engine.span, source)))
        metrics = Metrics()
        metrics.watch(quotas, list)
        disk = await DiskPrefixCache.open(engine, source, *disk_cache) if disk_cache else None
        chats = KnownChats()
        service = StageService(source, engine, transport, quotas, metrics, keep_seconds, disk=disk, chats=chats)
        service.worker_links.enable(0, lambda _: links)
        admission = Admission(transport, quotas, BannedPeers(None), metrics)
        server = grpc.aio.server(options=SERVER_OPTIONS, interceptors=[admission])
        stage_pb2_grpc.add_StageServiceServicer_to_server(service, server)
        prefixes = PrefixService(transport, chats, disk_cache[0] if disk_cache else None)
        prefixes_pb2_grpc.add_PrefixServiceServicer_to_server(prefixes, server)
        health_pb2_grpc.add_HealthServicer_to_server(HealthService(engine).servicer, server)
        if peers:
            peer_pb2_grpc.add_PeerServiceServicer_to_server(peers, server)
        port = transport.listen(server, Address("127.0.0.1", port))
        await server.start()
        address = f"127.0.0.1:{port}"
        self.nodes.append(InProcessNode(service, engine, admission, server, address, transport.peer_id, metrics))
        return self.nodes[-1]

    async def stop(self) -> None:
        for node in self.nodes:
            if not node.stopped:
                await node.kill()

    async def is_free(self) -> None:
        """Returns when no session is left and all memory has been given back."""
        await eventually(lambda: self.sessions == 0 and self.reserved_bytes == 0)


CALLER = Secure.from_data_dir(None)
"""The tests' own end of connections to nodes."""


def dial(node: InProcessNode, transport: Transport = CALLER) -> grpc.aio.Channel:
    return transport.channel(Address.parse(node.address), node.peer)


@asynccontextmanager
async def time_limit(seconds: float) -> AsyncIterator[None]:
    """Limit the time by counting short ticks, which leaves out the time in which a busy host runs other processes."""
    loop = asyncio.get_running_loop()

    def tick(seconds_left: float) -> None:
        nonlocal timer
        if seconds_left > 0:
            timer = loop.call_later(TICK_SECONDS, tick, seconds_left - TICK_SECONDS)
        else:
            limit.reschedule(loop.time())

    async with asyncio.timeout(None) as limit:
        timer = loop.call_later(TICK_SECONDS, tick, seconds - TICK_SECONDS)
        try:
            yield
        finally:
            timer.cancel()


async def eventually(holds: Callable[[], bool], seconds: float = 15.0) -> None:
    """Wait for what another task brings about."""
    async with time_limit(seconds):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


@asynccontextmanager
async def swarm_of(model: TinyModel, stages: int = 1, **options: Any) -> AsyncIterator[InProcessSwarm]:
    """A model cut into equal stages."""
    swarm = InProcessSwarm()
    each = LAYERS // stages
    try:
        for start in range(0, LAYERS, each):
            await swarm.start(model, range(start, start + each), **options)
        yield swarm
    finally:
        await swarm.stop()


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def one_stage(target: TinyModel) -> AsyncIterator[InProcessSwarm]:
    async with swarm_of(target, 1) as swarm:
        yield swarm


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def two_stages(target: TinyModel) -> AsyncIterator[InProcessSwarm]:
    async with swarm_of(target, 2) as swarm:
        yield swarm


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def four_stages(target: TinyModel) -> AsyncIterator[InProcessSwarm]:
    async with swarm_of(target, 4) as swarm:
        yield swarm


@pytest_asyncio.fixture(loop_scope="session")
async def new_swarm() -> AsyncIterator[InProcessSwarm]:
    """A swarm of one test's own, to start nodes in and to break."""
    swarm = InProcessSwarm()
    yield swarm
    await swarm.stop()
