"""Which heads a client can use, and what it expects their taps to cost."""

import pytest

from dsd_client.swarm.peers import transfer
from dsd_client.swarm.peers.pipeline_costs import pipeline_costs, usable_head, with_head_costs
from dsd_client.swarm.peers.stage import Stage
from dsd_core.address import Address
from dsd_core.network.identity import Identity
from dsd_core.speculation.frames import HeadInfo
from dsd_core.wire.heads import head_info_to_wire
from dsd_core.wire.v1 import stage_pb2

MTP, EAGLE3 = HeadInfo("mtp"), HeadInfo("eagle3", (2, 4, 7))


def pipeline(head, without_taps=None):
    """Return three stages, of which the one numbered `without_taps` passes no taps."""
    stages = []
    for number, (first, end) in enumerate(((0, 3), (3, 6), (6, 8))):
        said = stage_pb2.DescribeResponse(
            first_layer=first, end_layer=end, num_layers=8, hidden_size=1000, state_width=1000,
            dtype=stage_pb2.DATA_TYPE_FLOAT32,
            passes_taps=number != without_taps, head=head_info_to_wire(head) if head and end == 8 else None,
        )  # fmt: skip
        stages.append(Stage(Address("127.0.0.1", 1 + number), Identity.ephemeral().peer_id, None, said, 0.0))
    return stages


def test_only_a_head_that_needs_taps_needs_stages_that_pass_them():
    assert [usable_head(pipeline(EAGLE3, without_taps)) for without_taps in (None, 0, 1)] == [EAGLE3, None, None]
    assert [usable_head(pipeline(MTP, without_taps)) for without_taps in (None, 0, 1)] == [MTP] * 3


def test_a_head_with_five_taps_is_usable_and_drafts_blocks():
    dflash = HeadInfo("dflash", (1, 2, 4, 5, 7))
    stages = pipeline(dflash)
    assert usable_head(stages) == dflash
    plain = pipeline_costs(stages, drafts_locally=False)
    assert [with_head_costs(plain, stages, head).head_drafts_blocks for head in (dflash, EAGLE3)] == [True, False]


@pytest.mark.parametrize("head", [None, HeadInfo("future"), HeadInfo("eagle3", (7, 4)), HeadInfo("eagle3", (2, 4, 99))])
def test_a_stage_with_an_unusable_head_serves_without_it(head):
    assert usable_head(pipeline(head)) is None


def test_taps_count_against_the_bandwidth_of_each_link(monkeypatch):
    monkeypatch.setattr(transfer, "bandwidths_from_wire", lambda description: {b"any peer": 1e6})
    stages = pipeline(EAGLE3)
    plain = pipeline_costs(stages, drafts_locally=False)
    eagle3, mtp, unused = (with_head_costs(plain, stages, head) for head in (EAGLE3, MTP, None))
    assert eagle3.link_row_seconds == pytest.approx([0.004, 0.004])
    assert eagle3.tapped_link_row_seconds == pytest.approx([0.006, 0.008])
    assert (eagle3.tap_seconds, mtp.tap_seconds, mtp.has_head, unused) == (pytest.approx(0.006), 0, True, plain)
