"""A node gets four times as many requests as it can hold. They wait in turn, and a caller that skips the queue is refused."""

import asyncio
import os
import statistics
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import grpc.aio
import pytest

from dsd_client.cli.emulation.local_swarm import LocalNode, LocalSwarm
from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import OutOfCapacity
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import error_of
from dsd_core.network.transport import Secure
from dsd_core.wire.v1 import stage_pb2
from dsd_core.wire.versions import describe_request
from dsd_engine.pytorch.model import resolve
from dsd_engine.pytorch.span import Span
from dsd_engine.weights import toy_model
from tests.faults.promises import REFUSAL_SECONDS, open_request
from tests.faulty_swarm import PROMPT
from tests.scale import count
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("load")

TOKENS = 27
POSITIONS = len(PROMPT) + TOKENS
CAPACITY = 16
"""Sessions that the node can hold."""
TIMES = 4
PEERS = 4
PEER_SHARE = 0.5
WARM_SECONDS = 3.0
PEAK_SECONDS = 5.0
ROUNDS = 3
OVERLOAD_SECONDS = count(5, 10, 100)
TIMEOUT_SECONDS = 60
"""Shorter than a round at night size, so a request that is overtaken again and again fails."""
MAX_LEAD = 2
"""The most answers by which one asker may be ahead of another."""
SOURCE = resolve(str(toy_model.TARGET))
GOODPUT, MEMORY_GROWTH = 0.9, 1.05
KNOCK_EVERY_SECONDS = 0.3


@dataclass
class Rate:
    """Tokens that askers got, in how many seconds, and in how many of the processor's that the node had."""

    tokens: int
    seconds: float
    node_seconds: float

    def __add__(self, other: "Rate") -> "Rate":
        return Rate(self.tokens + other.tokens, self.seconds + other.seconds, self.node_seconds + other.node_seconds)

    def __str__(self) -> str:
        return f"{self.tokens / self.seconds:.0f} tokens/s, {self.tokens / self.node_seconds:.0f} a second of the node's"


@dataclass
class Load:
    """Askers without pause."""

    node: LocalNode
    clients: Sequence[SwarmClient]
    reference: list[int]
    tokens: int = 0
    answers: list[int] = field(default_factory=list)
    """The number of answers that each asker of the latest run has finished."""

    async def run(self, askers: int, seconds: float) -> Rate:
        """Return the rate that so many clients get once they have begun. The tokens of unfinished answers count too."""
        self.answers = [0] * askers
        asking = [asyncio.create_task(self._ask(number)) for number in range(askers)]
        await asyncio.sleep(WARM_SECONDS)
        tokens, since, computed = self.tokens, time.monotonic(), _processor_seconds(self.node)
        await asyncio.sleep(seconds)
        rate = Rate(self.tokens - tokens, time.monotonic() - since, _processor_seconds(self.node) - computed)
        for task in asking:
            task.cancel()
        await asyncio.wait(asking)
        assert [task.exception() for task in asking if not task.cancelled()] == []
        return rate

    async def _ask(self, number: int) -> None:
        client = self.clients[number % len(self.clients)]
        while True:
            got: list[int] = []
            async for chunk in client.stream(PROMPT, max_new_tokens=TOKENS, speculation="off"):
                got += chunk.token_ids
                self.tokens += len(chunk.token_ids)
            assert got == self.reference
            self.answers[number] += 1


@dataclass
class Knocks:
    """Calls to open a session, and what came of them."""

    refused_after: list[float] = field(default_factory=list)
    hints: list[float | None] = field(default_factory=list)
    opened: int = 0


@asynccontextmanager
async def knocking(node: LocalNode, knocks: Knocks) -> AsyncIterator[None]:
    """A stranger asks for a session now and then, and gives it back at once if it gets one."""
    [[address, peer]] = JoinToken.decode(node.join).seeds

    async def knock(channel: grpc.aio.Channel) -> None:
        stage = stage_stub(channel)
        description = await stage.Describe(describe_request(), timeout=10.0)
        while True:
            request = open_request(POSITIONS, description)
            since = time.monotonic()
            try:
                await stage.OpenSession(request, timeout=10.0)
                knocks.opened += 1
                await stage.CloseSession(stage_pb2.CloseSessionRequest(session_id=request.session_id), timeout=10.0)
            except grpc.aio.AioRpcError as failure:
                knocks.refused_after.append(time.monotonic() - since)
                error = error_of(failure, "the node")
                assert isinstance(error, OutOfCapacity), error
                knocks.hints.append(error.retry_after)
            await asyncio.sleep(KNOCK_EVERY_SECONDS)

    async with Secure.from_data_dir(None).channel(address, peer) as channel:
        task = asyncio.create_task(knock(channel))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled()


def _processor_seconds(node: LocalNode) -> float:
    user, system = Path(f"/proc/{node.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def _resident_bytes(node: LocalNode) -> int:
    return int(Path(f"/proc/{node.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.wall_time
async def test_overload_is_queued_fairly(quiet: None) -> None:
    """The model is large enough for the node to be the bottleneck. Goodput is measured against the node's own CPU time, since
    the machine may be busy. Probe sessions confirm that the node stays full.
    """
    span = Span.load(SOURCE, range(SOURCE.num_layers))
    memory = span.weight_bytes + CAPACITY * span.kv_bytes(POSITIONS)
    options = [["--memory", f"{memory / (1 << 30):.9f}", "--peer-share", str(PEER_SHARE)]]
    async with (
        LocalSwarm(str(toy_model.TARGET), [f"0:{SOURCE.num_layers}"], threads=1, options=options) as swarm,
        AsyncExitStack() as stack,
    ):
        [node] = swarm.nodes
        clients = [swarm_client(swarm.joins, drafter="none", timeout=TIMEOUT_SECONDS) for _ in range(PEERS)]
        for client in clients:
            await stack.enter_async_context(client)
        reference = list((await clients[0].generate(PROMPT, max_new_tokens=TOKENS, speculation="off")).token_ids)
        load, knocks, resident = Load(node, clients, reference), Knocks(), list[int]()
        await load.run(PEERS, 1.0)  # nobody is a stranger after that
        peak = overloaded = Rate(0, 0.0, 0.0)
        for _ in range(ROUNDS):
            peak += await load.run(CAPACITY, PEAK_SECONDS)
            async with knocking(node, knocks):
                overloaded += await load.run(TIMES * CAPACITY, OVERLOAD_SECONDS)
            print(f"each asker finished {min(load.answers)} to {max(load.answers)} answers")
            assert max(load.answers) - min(load.answers) <= MAX_LEAD
            resident.append(_resident_bytes(node))
    growth = resident[-1] / resident[0]
    print(f"at capacity {peak}; at {TIMES} times as many {overloaded}; resident memory times {growth:.3f}")
    quick, slow = statistics.median(knocks.refused_after), statistics.quantiles(knocks.refused_after, n=20)[-1]
    print(f"{len(knocks.refused_after)} knocks refused in {quick:.4f} s, {slow:.4f} s (95 %); {knocks.opened} let in")
    assert len(knocks.refused_after) > 3 * knocks.opened
    assert None not in knocks.hints
    assert overloaded.tokens / overloaded.node_seconds >= GOODPUT * peak.tokens / peak.node_seconds
    assert quick <= REFUSAL_SECONDS
    assert growth <= MEMORY_GROWTH
