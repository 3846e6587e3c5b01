"""A stage that leaves a field out of its description gives the right answer or a typed error."""

import pytest

from dsd_core.errors import DsdError
from dsd_core.wire.v1 import stage_pb2
from dsd_node.rpc.stage import StageService
from tests.conftest import LAYERS
from tests.swarm_client import swarm_client

REQUIRED = {
    "protocol_version", "manifest_hash", "first_layer", "end_layer", "num_layers", "hidden_size", "state_width", "vocab_size",
    "dtype", "max_positions", "max_session_tokens",
}  # fmt: skip


@pytest.mark.faults("sessions")
async def test_a_description_without_a_required_field_is_refused_and_no_other_changes_the_answer(
    new_swarm, target, monkeypatch
):
    addresses = [(await new_swarm.start(target, layers)).address for layers in (range(2), range(2, LAYERS))]
    describe, omitted = StageService.describe, []

    def describe_partly(*given):
        said = describe(*given)
        for field in omitted:
            said.ClearField(field)
        return said

    async def answer():
        async with swarm_client(addresses, str(target), "none", timeout=2) as client:
            await client.survey()
            return list((await client.generate([1, 2, 3], max_new_tokens=4)).token_ids)

    monkeypatch.setattr(StageService, "describe", describe_partly)
    expected, refused = await answer(), set()
    for field in stage_pb2.DescribeResponse.DESCRIPTOR.fields_by_name:
        omitted[:] = [field]
        try:
            assert await answer() == expected, field
        except DsdError:
            refused.add(field)
    assert refused == REQUIRED
