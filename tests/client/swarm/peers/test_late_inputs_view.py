"""`dsd status --details` gives every reason for which a pipeline on a LAN has no late inputs."""

from dataclasses import replace

import pytest

from dsd_client.swarm.peers.late_inputs_view import describe_late_inputs
from dsd_client.swarm.peers.stage import Stage
from dsd_core.activations.formats import Activations
from dsd_core.address import Address
from dsd_core.membership.ids import peer_id_of
from dsd_core.wire.activations import activations_to_wire
from dsd_core.wire.v1.stage_pb2 import DATA_TYPE_FLOAT32, DescribeResponse, DraftHead, LateInputsReport

KEYS = [bytes([number]) * 32 for number in (1, 2, 3)]
NAMES = dict(zip(map(peer_id_of, KEYS), ("desk", "den", "attic"), strict=True))
NO_LINK = "late inputs are off: desk and den have no link between their workers: "


def stage(number, *, links=None, report=None, **said):
    """Return a stage that is linked to all others, unless its `links` are given."""
    links = [LateInputsReport.Link(peer=key, is_up=True) for key in KEYS] if links is None else links
    description = DescribeResponse(dtype=DATA_TYPE_FLOAT32, late_inputs=LateInputsReport(links=links, **report or {}), **said)
    return Stage(Address(f"192.168.1.{number + 2}", 4100), peer_id_of(KEYS[number]), None, description, 0.001)


def answered(obstacle, late_frames=0):
    return {"frames": 40, "late_frames": late_frames, "obstacle": obstacle}


def line(*stages):
    (only,) = describe_late_inputs(stages, NAMES)
    return only


def test_one_stage_and_distant_stages_get_no_line():
    assert not describe_late_inputs([stage(0)], NAMES)
    assert not describe_late_inputs([stage(0, links=[]), replace(stage(1), round_trip=0.03)], NAMES)


def test_linked_stages_give_the_count_of_the_one_with_the_fewest_late_frames():
    assert line(stage(0), stage(1)) == "late inputs are on"
    first, last = (answered(LateInputsReport.OBSTACLE_MISSED, count) for count in (39, 37))
    expected = "late inputs are on: 37 of the latest answer's 40 frames had them"
    assert line(stage(0, report=first), stage(1, report=last)) == expected


def test_a_link_that_either_end_lacks_is_named_with_its_failure():
    assert line(stage(0), stage(1, links=[])) == f"{NO_LINK}the next request makes one"
    failed = LateInputsReport.Link(peer=KEYS[1], failure="nothing\nanswers")
    assert line(stage(0, links=[failed]), stage(1, links=[])) == f"{NO_LINK}nothing answers"


def test_three_stages_need_the_link_from_the_last_to_the_first():
    last = stage(2, links=[LateInputsReport.Link(peer=KEYS[1], is_up=True)])
    assert "attic and desk have no link" in line(stage(0), stage(1), last)


@pytest.mark.parametrize(("field", "cause"), [("lacks_worker", "runs on PyTorch"), ("is_public", "the swarm is public")])
def test_a_swarm_that_never_has_them_is_told_once(field, cause):
    assert cause in line(*(stage(number, links=[], report={field: True}) for number in range(2)))


def test_a_compressed_hop_is_named_with_its_format():
    stages = [stage(number, links=[], activations=activations_to_wire(Activations.BF16)) for number in range(2)]
    assert line(*stages) == "late inputs are off: the hop from desk to den is compressed to bf16; leave out --activations"


def test_a_hybrid_needs_snapshots_only_for_a_heads_drafts():
    first, mtp = stage(0, prefers_chains=True), DraftHead(kind="mtp")
    last = stage(1, prefers_chains=True, rollback_rows=2, head=mtp)
    assert "off for frames with drafts: desk has no snapshots" in line(first, last)
    assert line(first, stage(1, prefers_chains=True)) == "late inputs are on"


def test_a_head_that_taps_layers_is_named():
    assert "off while the draft head is in use" in line(stage(0), stage(1, head=DraftHead(kind="eagle3", taps=[1])))


@pytest.mark.parametrize("obstacle", LateInputsReport.Obstacle.values()[1:], ids=LateInputsReport.Obstacle.Name)
def test_every_obstacle_of_an_answer_has_words(obstacle):
    said = line(stage(0, report=answered(obstacle)), stage(1))
    assert said.startswith("late inputs were off: 0 of the latest answer's 40 frames had them, because ")
    assert "something new" not in said


def test_the_obstacle_that_has_stopped_the_announcements_is_the_one_named():
    first, last = answered(LateInputsReport.OBSTACLE_NOT_ANNOUNCED), answered(LateInputsReport.OBSTACLE_OTHER_SESSIONS)
    assert line(stage(0, report=first), stage(1, report=last)).endswith("other requests ran at the same time")
    assert "something new" in line(stage(0, report=answered(99)), stage(1))
