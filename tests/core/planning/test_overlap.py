"""Splits of a model that fits each machine, for CPUs whose stages work on one answer at once."""

from dataclasses import replace

import pytest

from dsd_core.membership.record import PlacementInfo
from dsd_core.network.identity import Identity
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.memory.tiers import SpanEstimate, profile_of
from dsd_core.planning.partition.hops import with_traffic
from dsd_core.planning.partition.members import SpanHolder, Speed, without_speed_noise
from dsd_core.planning.partition.split_choice import SplitChoice
from dsd_core.planning.routes.ways import stage_seconds
from tests.core.membership.conftest import HOLDING, record_of
from tests.core.planning.rounds import Computer, Home

LAYERS = 24
REACH = bytes(range(LAYERS, 0, -1))
PROFILE = profile_of(lambda span: SpanEstimate(len(span), 8192, False), REACH)
SPEED = Speed(0.0055, 0.012)
"""SmolLM2-1.7B on one core. A step of its drafter takes as long as four layers."""


def machine(peer, span=range(0), **changes):
    member = SpanHolder(peer, span, SPEED, REACH, bool(span), profile=PROFILE, usual_row_seconds=1e-3, draft_layers=4.0)
    return replace(member, is_estimated=True, **changes)


def chosen(*members):
    planned = without_speed_noise(with_traffic(sorted(members, key=lambda member: member.peer)))
    return dict(SplitChoice(LAYERS).choose(planned).spans)


@pytest.mark.parametrize(("user", "other"), ["ab", "ba"])
def test_a_second_cpu_takes_the_larger_part_and_leaves_the_user_time_to_draft(user, other):
    assert chosen(machine(user, range(LAYERS), has_user=True), machine(other)) == {user: range(11), other: range(11, 24)}


def test_a_larger_drafter_moves_the_cut():
    members = machine("a", has_user=True, draft_layers=8.0), machine("b", draft_layers=8.0)
    assert chosen(*members) == {"a": range(9), "b": range(9, 24)}


@pytest.mark.parametrize(
    "newcomer",
    [{"draft_layers": 0.0}, {"speed": SPEED.scaled(2.5)}, {"round_trips": {"a": 0.2}, "row_seconds": {"a": 1e-3}}],
    ids=["no drafter", "much slower", "far away"],
)
def test_a_machine_that_would_not_speed_up_an_answer_stays_a_spare(newcomer):
    assert chosen(machine("a", range(LAYERS), has_user=True), machine("b", **newcomer)) == {"a": range(LAYERS)}


def test_two_overlapping_stages_stay_beside_a_spare_with_the_whole_model():
    stages = machine("a", range(11), has_user=True), machine("b", range(11, 24))
    assert chosen(*stages, machine("c", range(LAYERS))) == {"a": range(11), "b": range(11, 24)}


@pytest.mark.faults("core")
@pytest.mark.parametrize(("cut", "slowed"), [(5, "a"), (8, "a"), (14, "b"), (17, "b"), (LAYERS, "b")])
def test_a_split_by_a_disturbed_speed_test_is_mended_once_the_speeds_are_right(cut, slowed):
    home = Home(ModelSize((1,) * LAYERS))
    for name, span in (("a", range(cut)), ("b", range(cut % LAYERS, LAYERS))):
        node = home.place(Computer(name, 2 * LAYERS, SPEED, has_user=name == "a"), span)
        speed = SPEED.scaled(2.0 if name == slowed else 1.0)
        node.record = replace(node.record, speed=speed, draft_layers=4.0, is_estimated=True)
    home.run_quickly(120)
    home.nodes[slowed].record = replace(home.nodes[slowed].record, speed=SPEED)
    home.run_quickly(900)
    assert home.spans == {"a": range(11), "b": range(11, 24)}


@pytest.mark.parametrize("draft_layers", [0.0, 4.0])
def test_clients_prefer_overlapping_stages_to_one_whole_model(draft_layers):
    def seconds(span):
        record = record_of(Identity.ephemeral(), holding=replace(HOLDING, span=span, num_layers=LAYERS))
        capacity = replace(record.capacity, node_seconds=0.0, frame_seconds=len(span) * SPEED.layer_seconds)
        return stage_seconds(replace(record, capacity=capacity, placement=PlacementInfo(draft_layers=draft_layers)))

    hop_seconds = 0.001
    assert (seconds(range(11)) + hop_seconds + seconds(range(11, 24)) < seconds(range(LAYERS))) is bool(draft_layers)
