"""How errors cross a gRPC call, and how failed calls map to typed errors."""

import asyncio
import re
import socket
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import pytest
import pytest_asyncio
from click.testing import CliRunner

from dsd_core import errors
from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, Fault, NoPeers, OutOfCapacity, PeerLost, ProtocolError, Refused, TimedOut
from dsd_core.network.channels import MAX_MESSAGE_BYTES, SERVER_OPTIONS
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import (
    CODE_KEY,
    ERROR_KEY,
    LOADING,
    MAX_RETRY_SECONDS,
    abort,
    downstream_error,
    error_of,
    errors_of,
    unreachable,
)
from dsd_core.network.transport import Plaintext
from dsd_core.wire.v1 import stage_pb2, stage_pb2_grpc

KINDS = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, DsdError)]
KINDS.remove(errors.ProcessFailed)  # It has no exit code of its own.
MESSAGES = ["too bad", "naïve 日本語 🙂", "100 % sure; try %20 again", "x" * 3000]


class Failing(stage_pb2_grpc.StageServiceServicer):
    """Describe fails with `error`, or hangs; OpenSession fails as a bug does; the other calls are not there."""

    error: DsdError | None = None

    async def Describe(self, request: stage_pb2.DescribeRequest, context: grpc.aio.ServicerContext) -> None:  # type: ignore[override,type-arg]
        if self.error is not None:
            await abort(context, self.error)
        await asyncio.Event().wait()

    async def OpenSession(self, request: stage_pb2.OpenSessionRequest, context: object) -> None:  # type: ignore[override]
        raise RuntimeError("a bug\nin two lines")


PLAIN = Plaintext()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def server() -> AsyncIterator[tuple[Failing, Address]]:
    service = Failing()
    server = grpc.aio.server(options=SERVER_OPTIONS)
    stage_pb2_grpc.add_StageServiceServicer_to_server(service, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield service, Address("127.0.0.1", port)
    await server.stop(None)


async def failure_of(address: Address, method: str = "Describe", request: object = None, seconds: float = 5.0) -> DsdError:
    async with PLAIN.channel(address, PLAIN.peer_id) as channel:
        call = getattr(stage_stub(channel), method)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call(request or stage_pb2.DescribeRequest(), timeout=seconds)
    return error_of(caught.value, f"the peer at {address}")


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind.fault >= Fault.PEER])
@pytest.mark.parametrize("message", MESSAGES, ids=["plain", "unicode", "percent", "long"])
async def test_class_and_message_survive_a_call(server: tuple[Failing, Address], kind: type[DsdError], message: str) -> None:
    service, address = server
    service.error = kind(message)
    found = await failure_of(address)
    assert (type(found), str(found)) == (kind, message)


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind.fault < Fault.PEER])
async def test_a_local_error_class_sent_by_a_peer_becomes_refused(
    server: tuple[Failing, Address], kind: type[DsdError]
) -> None:
    service, address = server
    service.error = kind("your disk is full; make room")
    found = await failure_of(address)
    assert (type(found), str(found)) == (Refused, "your disk is full; make room")


@pytest.mark.parametrize(("cause", "code"), [("any; words", Code.PRIVATE_SWARM), (LOADING, "refused")])
async def test_code_and_remedy_travel_apart_from_the_words(server: tuple[Failing, Address], cause: str, code: str) -> None:
    service, address = server
    service.error = Refused(cause, "run `é; b`", code=code)
    found = await failure_of(address)
    assert (found.code, found.cause, found.remedy) == (code, cause, "run `é; b`")


@pytest.mark.parametrize(
    ("code", "sent", "passed_on"),
    [
        ("peer_lost", "no stage at all", "B: no stage at all"),
        (Code.DOWNSTREAM, "C left", "C left"),
        (None, "it broke", "B: it broke"),
        (None, "the stage at C left", "B: the stage at C left"),
    ],
)
def test_a_downstream_error_names_only_the_stage_where_it_arose(code: str | None, sent: str, passed_on: str) -> None:
    metadata = grpc.aio.Metadata((ERROR_KEY, "PeerLost"), *([(CODE_KEY, code)] if code else []))
    failure = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, metadata, metadata, sent)
    assert str(downstream_error(failure, "B")) == passed_on
    assert error_of(failure, "B").code == "peer_lost"


@pytest.mark.parametrize("seconds", [None, 0.0, 2.5, 60.0])
async def test_retry_after_survives_a_call(server: tuple[Failing, Address], seconds: float | None) -> None:
    service, address = server
    service.error = OutOfCapacity("full", retry_after=seconds)
    found = await failure_of(address)
    assert isinstance(found, OutOfCapacity)
    assert found.retry_after == seconds


@pytest.mark.parametrize("seconds", [float("nan"), float("inf"), -1.0, 1e300])
async def test_an_invalid_or_huge_retry_after_is_dropped_or_capped(server: tuple[Failing, Address], seconds: float) -> None:
    service, address = server
    service.error = OutOfCapacity("full", retry_after=seconds)
    found = await failure_of(address)
    assert isinstance(found, OutOfCapacity)
    assert found.retry_after in (None, MAX_RETRY_SECONDS)


async def test_an_unanswered_call_raises_timed_out(server: tuple[Failing, Address]) -> None:
    service, address = server
    service.error = None
    found = await failure_of(address, seconds=0.2)
    assert type(found) is TimedOut
    assert str(address) in str(found)


async def test_an_unexpected_server_error_becomes_refused(server: tuple[Failing, Address]) -> None:
    found = await failure_of(server[1], "OpenSession", stage_pb2.OpenSessionRequest())
    assert type(found) is Refused
    assert "\n" not in str(found)


async def test_an_unimplemented_method_is_a_protocol_error(server: tuple[Failing, Address]) -> None:
    found = await failure_of(server[1], "CloseSession", stage_pb2.CloseSessionRequest())
    assert type(found) is ProtocolError
    assert "same release" in str(found)


async def test_an_oversized_message_raises_out_of_capacity(server: tuple[Failing, Address]) -> None:
    request = stage_pb2.OpenSessionRequest(session_id=bytes(MAX_MESSAGE_BYTES + 1))
    assert type(await failure_of(server[1], "OpenSession", request)) is OutOfCapacity


async def test_a_closed_port_raises_peer_lost() -> None:
    with socket.create_server(("127.0.0.1", 0)) as bound:
        address = Address(*bound.getsockname())
    found = await failure_of(address)
    assert type(found) is PeerLost
    assert str(address) in str(found)
    assert type(unreachable(found)) is NoPeers
    assert str(unreachable(found)) == str(found)


def test_unreachable_converts_only_peer_lost() -> None:
    for kind in KINDS:
        error = kind("why")
        assert (unreachable(error) is error) == (kind is not PeerLost)


async def described(channel: grpc.aio.Channel) -> None:
    with errors_of("the peer"):
        await stage_stub(channel).Describe(stage_pb2.DescribeRequest(), timeout=5)


@pytest.mark.parametrize("when", ["before", "under"])
async def test_a_closed_channel_raises_peer_lost(server: tuple[Failing, Address], when: str) -> None:
    """gRPC reports a closed channel by cancelling the call, although the caller was not cancelled."""
    service, address = server
    service.error = None
    async with PLAIN.channel(address, PLAIN.peer_id) as channel:
        if when == "before":
            await channel.close()
        call = asyncio.create_task(described(channel))
        await asyncio.sleep(0.05)
        await channel.close()
        with pytest.raises(PeerLost, match="the connection to the peer was given up"):
            await call


async def test_the_callers_own_cancellation_propagates(server: tuple[Failing, Address]) -> None:
    service, address = server
    service.error = None
    async with PLAIN.channel(address, PLAIN.peer_id) as channel:
        call = asyncio.create_task(described(channel))
        await asyncio.sleep(0.05)
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await described(channel)


# -- exit codes --------------------------------------------------------------------------------------------------------


def test_exit_codes_are_distinct() -> None:
    codes = [kind.exit_code for kind in KINDS]
    assert len(set(codes)) == len(codes)
    assert not {0, 130} & set(codes)


def test_exit_codes_match_the_help_text() -> None:
    from dsd_client.__main__ import cli

    text = " ".join(CliRunner().invoke(cli, ["--help"]).output.split())
    listed = dict(re.findall(r"(\d+) ([\w .-]+?)(?:,|\.|$)", text[text.index("Exit codes:") :]))
    assert listed == {
        "0": "done",
        str(DsdError.exit_code): "failure",
        str(errors.UsageError.exit_code): "usage",
        str(errors.NoPeers.exit_code): "no peers",
        str(errors.Refused.exit_code): "refused",
        str(errors.ModelNotFound.exit_code): "model not found",
        str(errors.TimedOut.exit_code): "timeout",
        str(errors.UnsupportedModel.exit_code): "unsupported model",
        str(errors.InvalidSpan.exit_code): "no such layers",
        str(errors.NotCovered.exit_code): "layers not covered",
        str(errors.PromptTooLong.exit_code): "prompt too long",
        str(errors.VocabularyMismatch.exit_code): "other vocabulary",
        str(errors.AddressInUse.exit_code): "address in use",
        str(errors.PeerLost.exit_code): "peer lost",
        str(errors.ProtocolError.exit_code): "protocol error",
        str(errors.OutOfCapacity.exit_code): "out of capacity",
        str(errors.InvalidWeights.exit_code): "damaged weights",
        str(errors.UnsoundLibrary.exit_code): "unsound library",
        str(errors.StorageFull.exit_code): "disk full",
        str(errors.ModelUnavailable.exit_code): "hub out of reach",
        str(errors.PluginFailed.exit_code): "plug-in failed",
        "130": "Ctrl-C",
        "143": "SIGTERM",
    }
    assert len(listed) == len(KINDS) + 3
