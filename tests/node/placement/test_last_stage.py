"""An earlier stage leaves drafting to the head only if the last stage loads it."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.membership.orders import SwitchInfo
from dsd_core.membership.profile import Profile
from dsd_core.membership.record import MachineInfo, PlacementInfo
from dsd_core.membership.resources import Resources
from dsd_core.network.identity import Identity
from dsd_node.placement.current_model import CurrentModel
from dsd_node.placement.last_stage import expects_head
from dsd_node.placement.moves import Mover
from tests.core.membership.conftest import HOLDING, record_of
from tests.node.placement.home_models import gpt_oss_120b
from tests.node.placement.test_drafts_memory import head_of
from tests.node.placement.test_homes import GAMING_PC, plan_of

FIRST, LAST = range(18), range(18, 36)
HEADLESS = Profile(headless_lengths=frozenset({len(LAST)}))


@pytest.fixture(scope="module")
def plan(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    plan = plan_of(gpt_oss_120b(folder), GAMING_PC)
    return plan.expecting_head(plan.runtime.with_head(head_of(plan, folder)))


def holder(plan, span, **changes):
    shape = plan.source.shape
    holding = replace(HOLDING, manifest_hash=shape.manifest_hash, num_layers=shape.num_layers, span=span)
    return record_of(Identity.ephemeral(), holding=holding, **changes)


def test_the_head_is_expected_unless_every_last_stage_does_without(plan):
    too_small = holder(plan, LAST, placement=PlacementInfo(profile=HEADLESS))
    unwilling = holder(plan, LAST, machine=MachineInfo(resources=Resources((), None, 4096, 1, wants_head=False)))
    switching = record_of(Identity.ephemeral(), switch=SwitchInfo(1, span=LAST, profile=HEADLESS))
    for last in (too_small, unwilling, switching):
        assert not expects_head(plan, [holder(plan, FIRST), last])
    assert expects_head(plan, [holder(plan, FIRST)])
    assert expects_head(plan, [too_small, holder(plan, LAST)])
    shrinking = PlacementInfo(next_span=LAST[1:], is_ready=True, profile=HEADLESS)
    assert expects_head(plan, [replace(too_small, placement=shrinking)])


@pytest.mark.parametrize(("profile", "has_head"), [(Profile(), True), (HEADLESS, False)])
def test_an_earlier_stage_plans_its_draft_model_by_the_last_stages_record(plan, profile, has_head):
    records = [holder(plan, LAST, placement=PlacementInfo(profile=profile))]
    choice = SimpleNamespace(peer="first", placement=PlacementInfo(), known_records=records, has_distant_peers=False)
    mover = Mover(choice, CurrentModel(plan, FIRST, None), None, None)
    assert mover.plan_to_load.planner.workload.has_head == has_head
