"""The client raises typed errors that name the cause, and leaks no sessions."""

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
import pytest_asyncio
from tokenizers import Tokenizer, models

from dsd_client import SamplingParams
from dsd_client.swarm.failover.timers import CAPACITY_RETRY_SECONDS
from dsd_client.swarm.session import setup
from dsd_core.address import Address
from dsd_core.errors import (
    DsdError,
    InvalidWeights,
    ModelNotFound,
    NoPeers,
    NotCovered,
    OutOfCapacity,
    PromptTooLong,
    ProtocolError,
    Refused,
    UsageError,
    VocabularyMismatch,
)
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.tls.known_peers import KnownPeers
from dsd_core.network.transport import Secure
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.wire.v1 import stage_pb2, stage_pb2_grpc
from dsd_node.limits import retry_hints
from dsd_node.limits.quotas import Limits
from testbed.simulation.world import simulated
from tests.client.conftest import Clients
from tests.conftest import LAYERS, POSITIONS, InProcessSwarm, TinyModel, dial
from tests.swarm_client import swarm_client


async def opening(join: list[str], model: object, drafter: object = "ngram") -> DsdError:
    """The error of a client that cannot be opened."""
    with pytest.raises(DsdError) as caught:
        async with swarm_client(join, str(model), str(drafter)):
            pass
    assert "\n" not in str(caught.value)
    return caught.value


def unused_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as bound:
        return f"127.0.0.1:{bound.getsockname()[1]}"


# -- peers -------------------------------------------------------------------------------------------------------------


async def test_an_empty_seed_list_raises_no_peers(target: TinyModel) -> None:
    error = await opening([], target)
    assert type(error) is NoPeers
    assert "--join" in str(error)


async def test_an_unreachable_seed_raises_no_peers(target: TinyModel) -> None:
    address = unused_address()
    error = await opening([address], target)
    assert type(error) is NoPeers
    assert address in str(error)


async def test_an_unreachable_required_stage_raises_no_peers(two_stages: InProcessSwarm, target: TinyModel) -> None:
    address = unused_address()
    error = await opening([two_stages.addresses[0], address], target)
    assert type(error) is NoPeers
    assert address in str(error)


async def test_an_unreachable_unneeded_seed_is_ignored(one_stage: InProcessSwarm, target: TinyModel) -> None:
    async with swarm_client([unused_address(), *one_stage.addresses], str(target), "none") as client:
        assert len((await client.generate([5, 6], max_new_tokens=3)).token_ids) == 3


@pytest.mark.parametrize("address", ["no where", "localhost:", "4100", "127.0.0.1:99999", ""])
def test_a_malformed_address_is_refused(target: TinyModel, address: str) -> None:
    with pytest.raises(UsageError, match="is not an address"):
        swarm_client([address], str(target))


async def test_plaintext_is_refused_beyond_loopback(target: TinyModel) -> None:
    with pytest.raises(UsageError, match="not a loopback address"):
        async with swarm_client(["192.0.2.1:4100"], str(target), "none", insecure_loopback=True):
            pass


async def test_an_impostor_is_refused(one_stage: InProcessSwarm, two_stages: InProcessSwarm, target: TinyModel) -> None:
    posing = JoinToken(((Address.parse(one_stage.addresses[0]), two_stages.nodes[0].peer),)).encode()
    error = await opening([posing], target)
    assert type(error) is Refused
    assert "not the peer that was named" in str(error)


async def test_a_peer_that_differs_from_the_pinned_one_is_refused(
    one_stage: InProcessSwarm, target: TinyModel, tmp_path: Path
) -> None:
    address = Address.parse(one_stage.addresses[0])
    KnownPeers(tmp_path).pin(address, Secure.from_data_dir(None).peer_id)
    with pytest.raises(Refused, match="somebody may be posing as it"):
        async with swarm_client([str(address)], str(target), "none", data_dir=tmp_path):
            pass


async def test_a_join_token_is_accepted_as_a_seed(one_stage: InProcessSwarm, target: TinyModel) -> None:
    node = one_stage.nodes[0]
    token = JoinToken(((Address.parse(node.address), node.peer),)).encode()
    async with swarm_client([token], str(target), "none") as client:
        assert len((await client.generate([5, 6], max_new_tokens=3)).token_ids) == 3


async def test_a_mistyped_token_is_a_usage_error(target: TinyModel) -> None:
    with pytest.raises(UsageError, match="copy"):
        swarm_client(["dsd1AAAA"], str(target))


async def test_a_swarm_of_another_model_is_refused(two_stages: InProcessSwarm, stranger: TinyModel, target: TinyModel) -> None:
    error = await opening(two_stages.addresses, stranger)
    assert type(error) is Refused
    assert str(target) in str(error)


@pytest.mark.parametrize(("held", "missing"), [([0, 1, 3], "2:4"), ([1, 2, 3], "0:4"), ([0, 1, 2], "3:4")])
@simulated
async def test_uncovered_layers_raise_not_covered_with_the_layers_to_serve(
    four_stages: InProcessSwarm, target: TinyModel, held: list[int], missing: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dsd_client.swarm.failover.waits.DISCOVERY_WAIT_SECONDS", 0.0)
    error = await opening([four_stages.addresses[index] for index in held], target)
    assert type(error) is NotCovered
    assert error.remedy == f"add a machine for layers {missing} with `dsd-node start --join {four_stages.addresses[held[0]]}`"


async def test_stages_with_different_dtypes_are_refused(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    await new_swarm.start(target, range(2))
    await new_swarm.start(target, range(2, LAYERS), dtype="bf16")
    error = await opening(new_swarm.addresses, target)
    assert type(error) is Refused
    assert "bfloat16" in str(error)


@pytest_asyncio.fixture(loop_scope="session")
async def place_for_one(new_swarm: InProcessSwarm, target: TinyModel) -> InProcessSwarm:
    """A stranger gets an eighth of eight places."""
    await new_swarm.start(target, range(LAYERS), Limits(kv_bytes=1 << 30, sessions=8))
    return new_swarm


@simulated
async def test_a_queue_that_stands_still_raises_out_of_capacity_with_retry_after(
    place_for_one: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dsd_node.limits.admission.SessionAdmission.is_advancing", lambda *_: False)
    async with swarm_client(place_for_one.addresses, str(target), "none", timeout=0.3) as client:
        async with client.conversation(positions=8):
            with pytest.raises(OutOfCapacity, match="try again later") as refusal:
                await client.generate([5, 6, 7], max_new_tokens=3)
            assert refusal.value.retry_after == CAPACITY_RETRY_SECONDS
        assert len((await client.generate([5, 6, 7], max_new_tokens=3)).token_ids) == 3


@simulated
async def test_a_request_to_a_full_node_is_retried_until_there_is_room(
    place_for_one: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry_hints, "RETRY_SECONDS", 0.02)
    async with swarm_client(place_for_one.addresses, str(target), "none") as client:
        async with client.conversation(positions=8):
            waiting = asyncio.create_task(client.generate([5, 6, 7], max_new_tokens=3))
            await asyncio.sleep(0.1)
            assert not waiting.done()
        assert len((await waiting).token_ids) == 3


async def test_a_request_that_can_never_fit_has_no_retry_after(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    await new_swarm.start(target, range(LAYERS), Limits(kv_bytes=8000))
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        with pytest.raises(OutOfCapacity, match="KV cache limits the context length to") as refusal:
            await client.generate([5, 6, 7], max_new_tokens=300)
        assert refusal.value.retry_after is None


async def test_a_refusal_by_one_stage_frees_the_others(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    nodes = [await new_swarm.start(target, span) for span in (range(2), range(2, LAYERS))]
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        reserve = nodes[1].engine.reserve

        async def refuse(slots: int) -> Any:
            raise OutOfCapacity("no memory left")

        nodes[1].engine.reserve = refuse  # type: ignore[method-assign]
        with pytest.raises(OutOfCapacity, match="no memory left"):
            await client.generate([5, 6, 7], max_new_tokens=3)
        await new_swarm.is_free()
        nodes[1].engine.reserve = reserve  # type: ignore[method-assign]
        assert len((await client.generate([5, 6, 7], max_new_tokens=3)).token_ids) == 3


@simulated
async def test_a_stage_that_died_after_discovery_raises_no_peers(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    nodes = [await new_swarm.start(target, span) for span in (range(2), range(2, LAYERS))]
    async with swarm_client(new_swarm.addresses, str(target), "none", timeout=0.3) as client:
        await nodes[1].kill()
        with pytest.raises(NoPeers, match=nodes[1].address):
            await client.generate([5, 6, 7], max_new_tokens=3)
        await new_swarm.is_free()


# -- models ------------------------------------------------------------------------------------------------------------


async def test_a_missing_model_directory_raises_model_not_found(one_stage: InProcessSwarm) -> None:
    assert type(await opening(one_stage.addresses, "./no/such/model")) is ModelNotFound


async def test_an_uncached_hub_model_raises_model_not_found_offline(
    one_stage: InProcessSwarm, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    from huggingface_hub import constants

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    assert type(await opening(one_stage.addresses, "nobody/no-such-model")) is ModelNotFound


async def test_a_directory_without_safetensors_raises_invalid_weights(
    one_stage: InProcessSwarm, other_files: Callable[..., Path]
) -> None:
    directory = other_files()
    (directory / "model.safetensors").rename(directory / "pytorch_model.bin")
    error = await opening(one_stage.addresses, directory)
    assert type(error) is InvalidWeights
    assert "safetensors" in str(error)


async def test_a_drafter_that_shares_too_few_tokens_raises_vocabulary_mismatch(
    one_stage: InProcessSwarm, target: TinyModel, drafter: TinyModel, tmp_path: Path
) -> None:
    other = tmp_path / "other"
    shutil.copytree(drafter.directory, other)
    words = models.WordLevel({f"word{number}": number for number in range(300)}, "word0")
    Tokenizer(words).save(str(other / "tokenizer.json"))
    error = await opening(one_stage.addresses, target, other)
    assert type(error) is VocabularyMismatch
    assert str(other) in str(error)
    assert "\n" not in str(error)


async def test_a_missing_drafter_raises_model_not_found(one_stage: InProcessSwarm, target: TinyModel) -> None:
    assert type(await opening(one_stage.addresses, target, "./nowhere")) is ModelNotFound


# -- prompts and options -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("prompt", "options", "kind"),
    [
        ("", {}, UsageError),
        ([], {}, UsageError),
        ([5, 320], {}, UsageError),
        ([-1], {}, UsageError),
        ([2**40], {}, UsageError),
        (["5"], {}, UsageError),
        ([5] * POSITIONS, {}, PromptTooLong),
        ([5] * (3 * POSITIONS), {}, PromptTooLong),
        ([5], {"max_new_tokens": 0}, UsageError),
        ([5], {"max_new_tokens": -1}, UsageError),
        ([5], {"max_new_tokens": -1000}, UsageError),
        ([5], {"lookahead": 0}, UsageError),
        ([5], {"lookahead": -3}, UsageError),
        ([5], {"lookahead": 65}, UsageError),
        ([5], {"logprobs": -1}, UsageError),
        ([5], {"logprobs": 21}, UsageError),
        ([5], {"speculation": "eager"}, UsageError),
        ([5], {"candidates": 0}, UsageError),
        ([5], {"candidates": 9}, UsageError),
        ([5], {"speculation": ""}, UsageError),
        ([5], {"temperatur": 0.5}, UsageError),  # A misspelt argument must not be ignored.
    ],
)
@pytest.mark.parametrize("drafting", [None, "none"])
async def test_an_invalid_prompt_or_option_raises_a_typed_one_line_error(
    clients: Clients,
    two_stages: InProcessSwarm,
    prompt: Any,
    options: dict[str, Any],
    kind: type[DsdError],
    drafting: str | None,
) -> None:
    client = await clients(2, drafting)
    with pytest.raises(DsdError) as caught:
        await client.generate(prompt, **{"max_new_tokens": 4} | options)
    assert type(caught.value) is kind
    assert "\n" not in str(caught.value)
    await two_stages.is_free()


@pytest.mark.parametrize(
    "values",
    [{"temperature": -1}, {"top_p": 0}, {"top_p": 2}, {"top_k": -1}, {"repetition_penalty": 0}, {"seed": -1}, {"seed": 2**64}],
)
def test_out_of_range_sampling_parameters_are_refused(values: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        SamplingParams(**values)


@pytest.mark.parametrize("timeout", [0, -1, float("nan")])
def test_a_timeout_must_be_positive(timeout: float) -> None:
    with pytest.raises(UsageError, match="timeout"):
        swarm_client([], timeout=timeout)


def test_an_unopened_client_raises_a_usage_error(target: TinyModel) -> None:
    with pytest.raises(UsageError, match="not open"):
        swarm_client([], str(target)).target  # noqa: B018


# -- peers that lie ----------------------------------------------------------------------------------------------------


class Liar(stage_pb2_grpc.StageServiceServicer):
    """Describes itself with `changes`, agrees to any session, and answers with `verdicts`."""

    def __init__(self, truth: stage_pb2.DescribeResponse) -> None:
        self.truth = truth
        self.changes: dict[str, Any] = {}
        self.verdicts: list[stage_pb2.StreamVerdictsResponse] = []

    async def Describe(self, request: object, context: object) -> stage_pb2.DescribeResponse:  # type: ignore[override]
        said = stage_pb2.DescribeResponse()
        said.CopyFrom(self.truth)
        for name, value in self.changes.items():
            setattr(said, name, value)
        return said

    async def OpenSession(self, request: object, context: object) -> stage_pb2.OpenSessionResponse:  # type: ignore[override]
        return stage_pb2.OpenSessionResponse()

    async def CloseSession(self, request: object, context: object) -> stage_pb2.CloseSessionResponse:  # type: ignore[override]
        return stage_pb2.CloseSessionResponse()

    async def StreamFrames(self, frames: Any, context: object) -> stage_pb2.StreamFramesResponse:  # type: ignore[override]
        async for _ in frames:
            pass
        return stage_pb2.StreamFramesResponse()

    async def StreamVerdicts(self, request: object, context: object) -> Any:  # type: ignore[override]
        for verdict in self.verdicts:
            yield verdict


@pytest_asyncio.fixture(loop_scope="session")
async def liar(one_stage: InProcessSwarm) -> AsyncIterator[tuple[Liar, str]]:
    request = stage_pb2.DescribeRequest(protocol_version=PROTOCOL_VERSION)
    async with dial(one_stage.nodes[0]) as channel:
        liar = Liar(await stage_stub(channel).Describe(request))
    server = grpc.aio.server(options=SERVER_OPTIONS)
    stage_pb2_grpc.add_StageServiceServicer_to_server(liar, server)
    port = Secure.from_data_dir(None).listen(server, Address("127.0.0.1", 0))
    await server.start()
    yield liar, f"127.0.0.1:{port}"
    await server.stop(None)


@pytest.mark.parametrize(
    "changes",
    [
        {"num_layers": 0},
        {"num_layers": 0, "end_layer": 0},
        {"end_layer": 0},
        {"first_layer": 4},
        {"end_layer": 9},
        {"hidden_size": 0},
        {"vocab_size": 0},
        {"max_positions": 0},
        {"dtype": 0},
        {"dtype": 77},
    ],
)
async def test_an_invalid_stage_description_raises_a_protocol_error(
    target: TinyModel, liar: tuple[Liar, str], changes: dict[str, int]
) -> None:
    lies, address = liar
    lies.changes = changes
    assert type(await opening([address], target)) is ProtocolError


@pytest.mark.parametrize("changes", [{"num_layers": 1000}, {"hidden_size": 33}, {"vocab_size": 2**32 - 1}])
async def test_a_stage_with_the_wrong_model_shape_is_rejected_and_another_is_used(
    one_stage: InProcessSwarm, target: TinyModel, liar: tuple[Liar, str], changes: dict[str, int]
) -> None:
    lies, address = liar
    lies.changes = changes
    assert type(await opening([address], target)) is ProtocolError
    async with swarm_client([address, *one_stage.addresses], str(target), "none") as client:
        result = await client.generate([5, 6, 7], max_new_tokens=4)
    target.greedy([5, 6, 7], 4).assert_same(result.token_ids)


@pytest.mark.parametrize("positions", [8 * POSITIONS, POSITIONS // 2])
async def test_a_stage_may_report_a_different_context_length(
    target: TinyModel, liar: tuple[Liar, str], positions: int
) -> None:
    """Releases differ in how they compute it."""
    lies, address = liar
    lies.changes = {"max_positions": positions}
    async with swarm_client([address], str(target), "none") as client:
        assert client.target.shape.max_positions == POSITIONS


@pytest.mark.parametrize(
    ("said", "complaint"),
    [
        ({"nodes": [99], "choices": [5], "margins": [1.0]}, "never sent"),
        ({"nodes": [3], "choices": [320], "margins": [1.0]}, "not in the vocabulary"),
        ({"nodes": [3], "choices": [5], "margins": [float("nan")]}, "must be at least 0"),
        ({"nodes": [3, 3], "choices": [5], "margins": [1.0]}, "differ in length"),
    ],
)
@simulated
async def test_an_invalid_verdict_fails_the_request_with_the_reason(
    target: TinyModel, liar: tuple[Liar, str], said: dict[str, Any], complaint: str
) -> None:
    lies, address = liar
    lies.verdicts = [stage_pb2.StreamVerdictsResponse(**said)]
    async with swarm_client([address], str(target), "none", timeout=0.3) as client:
        with pytest.raises(NoPeers, match=complaint):
            await client.generate([5, 6, 7], max_new_tokens=4)


@pytest.mark.parametrize("said", [{}, {"nodes": [1], "choices": [5], "margins": [1.0]}], ids=["nothing", "what nobody asked"])
@simulated
async def test_a_stage_that_sends_only_useless_verdicts_times_out(
    target: TinyModel, liar: tuple[Liar, str], said: dict[str, Any]
) -> None:
    """Reconnecting succeeds and yields a message each time, but never a token."""
    lies, address = liar
    lies.verdicts = [stage_pb2.StreamVerdictsResponse(**said)]
    async with swarm_client([address], str(target), "none", timeout=0.5) as client:
        async with asyncio.timeout(5):
            with pytest.raises(NoPeers):
                await client.generate([5, 6, 7], max_new_tokens=4)


@simulated
async def test_a_verdict_stream_that_ends_early_raises_no_peers(target: TinyModel, liar: tuple[Liar, str]) -> None:
    async with swarm_client([liar[1]], str(target), "none", timeout=0.3) as client:
        with pytest.raises(NoPeers, match=liar[1]):
            await client.generate([5, 6, 7], max_new_tokens=4)


def test_the_prefill_chunk_has_at_least_16_rows_and_fits_a_frame() -> None:
    for hidden_size in (1, 64, 4096, 16384, 1 << 20):
        for stages in (1, 4):
            assert setup.prefill_chunk_size(hidden_size, stages) >= 16
    assert setup.prefill_chunk_size(8192, 1) * 8192 * 4 <= setup.FRAME_BYTES
