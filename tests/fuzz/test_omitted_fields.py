"""A peer that leaves out any one field of a valid message still meets every bound and validation."""

from dataclasses import replace

import grpc.aio
import pytest

from dsd_core.errors import Code, DsdError, OutOfCapacity, ProtocolError, Refused
from dsd_core.membership.orders import SwitchInfo
from dsd_core.membership.record import Capacity, PlacementInfo
from dsd_core.network.identity import Identity
from dsd_core.network.status import CODE_KEY, ERROR_KEY, LOADING, error_of
from dsd_core.planning.memory.tiers import SpanEstimate, profile_of
from dsd_core.planning.partition.members import members_of
from dsd_core.planning.partition.shortfall import missing_memory
from dsd_core.reporting.swarm_wait import what_is_missing
from dsd_core.wire.orders import switch_from_bytes, switch_to_bytes
from dsd_core.wire.records import record_from_wire, record_to_wire
from tests.conftest import LAYERS, POSITIONS
from tests.core.membership.conftest import HOLDING, record_of
from tests.node.conftest import open_raw, refusal
from tests.swarm_client import swarm_client

REACH = bytes([3, 3, 2, 1])
PLACEMENT = PlacementInfo(0.002, 0.001, REACH, profile=profile_of(lambda span: SpanEstimate(len(span), 512, False), REACH))


def without_each_field(message):
    """Yield the path of each field that is set, also in nested messages, and a copy without that field."""
    for field, value in message.ListFields():
        copy = type(message).FromString(message.SerializeToString())
        copy.ClearField(field.name)
        yield field.name, copy
        for path, part in without_each_field(value) if hasattr(value, "ListFields") else ():
            copy = type(message).FromString(message.SerializeToString())
            getattr(copy, field.name).CopyFrom(part)
            yield f"{field.name}.{path}", copy


def test_a_record_without_a_field_is_refused_or_can_be_planned_with():
    record = record_of(Identity.ephemeral(), capacity=Capacity(100, 200, 0.25, 0.125, 150), placement=PLACEMENT)
    refused = set()
    for path, said in without_each_field(record_to_wire(record)):
        try:
            decoded = record_from_wire(said)
        except DsdError:
            refused.add(path)
            continue
        assert decoded.placement.profile or not decoded.placement.reach, path
        assert decoded.capacity.context_tokens <= decoded.capacity.total_positions, path
        assert len(members_of([decoded])) == 1, path
        assert what_is_missing([decoded]), path
        missing_memory([decoded], HOLDING)
    envelope = {"peer", "sequence", "ttl_seconds", "protocol_versions", "addresses", "role", "state"}
    assert refused >= envelope | {"holding", "holding.manifest_hash", "holding.num_layers", "capacity.total_positions"}


def test_a_peer_without_a_profile_keeps_its_layers():
    said = record_to_wire(record_of(Identity.ephemeral(), placement=replace(PLACEMENT, profile=None)))
    assert said.reach
    assert record_from_wire(said).placement.reach == b""
    answer = switch_from_bytes(switch_to_bytes(SwitchInfo(1, PLACEMENT.reach, span=range(2))))
    assert (answer.reach, answer.span) == (b"", range(0))


@pytest.mark.parametrize("field", ["reserved_tokens", "max_tokens", "end_layer", "session_id", "sampling"])
async def test_a_session_without_a_required_field_is_refused_and_holds_nothing(one_stage, field):
    node = one_stage.nodes[0]
    assert type(await refusal(node, **{field: None})) is ProtocolError
    assert (node.sessions, node.engine.reserved_bytes) == (0, 0)


async def test_a_session_reserves_no_more_than_its_limit_and_no_limit_exceeds_the_model(one_stage):
    node = one_stage.nodes[0]
    assert type(await refusal(node, reserved_tokens=9, max_tokens=8)) is ProtocolError
    assert type(await refusal(node, reserved_tokens=1, max_tokens=POSITIONS + 1)) is Refused
    assert node.sessions == 0


async def test_a_small_reservation_does_not_get_around_the_quota(new_swarm, target):
    node = await new_swarm.start(target, range(LAYERS))
    node.service._quotas.grant(node.engine.span.kv_bytes(100))
    assert type(await refusal(node, reserved_tokens=1, max_tokens=100)) is OutOfCapacity
    async with open_raw([node], reserved_tokens=1, max_tokens=8) as session:
        await session.send_run([5] * 9, 0)
        assert type(await session.failure()) is OutOfCapacity


@pytest.mark.faults("sessions")
async def test_a_description_without_a_field_gives_the_right_answer_or_a_typed_error(new_swarm, target, monkeypatch):
    prompt = [5, 6, 7]
    first = await new_swarm.start(target, range(2))
    last = await new_swarm.start(target, range(2, LAYERS))
    refused = set()
    for path, said in without_each_field(last.service.describe(first.peer)):
        monkeypatch.setattr(last.service, "describe", lambda *_, said=said: said)
        try:
            async with swarm_client(new_swarm.addresses, str(target), "none", timeout=2) as client:
                answer = await client.generate(prompt, max_new_tokens=3)
        except DsdError:
            refused.add(path)
        else:
            target.greedy(prompt, 3).assert_same(answer.token_ids)
    assert refused >= {"protocol_version", "manifest_hash", "first_layer", "end_layer", "num_layers", "max_session_tokens"}
    assert "platform" not in refused


def test_an_error_without_a_code_is_not_recognised_by_its_words():
    def received(*metadata):
        trailing = grpc.aio.Metadata((ERROR_KEY, "Refused"), *metadata)
        return error_of(grpc.aio.AioRpcError(grpc.StatusCode.FAILED_PRECONDITION, None, trailing, LOADING), "the peer")

    assert not received().is_loading
    assert received((CODE_KEY, Code.LOADING.value)).is_loading
    assert not received((CODE_KEY, Code.IMPOSTOR.value)).is_impostor
