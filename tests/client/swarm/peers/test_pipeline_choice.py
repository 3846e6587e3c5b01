"""Choosing a pipeline when some stages have a prefix of the prompt cached."""

from dataclasses import replace

import pytest

from dsd_client.swarm.peers.pipeline_choice import cache_aware_pipeline
from dsd_client.swarm.session.lane_link import LaneLink
from dsd_core.errors import PeerLost
from dsd_core.membership.record import Capacity
from dsd_core.speculation.ids import LaneId
from tests.client.swarm.peers.test_routes import PEERS, record, stage
from tests.conftest import LAYERS
from tests.node.conftest import GREEDY


def test_a_long_cached_prefix_outweighs_a_lower_latency() -> None:
    near, far = [stage(range(LAYERS), record(PEERS[name])) for name in "ab"]
    stages, seconds = {each.name: each for each in (near, far)}, {(near,): 0.01, (far,): 0.05}.__getitem__
    assert cache_aware_pipeline((near,), {(far.name,): 5000}, stages, seconds) == (far,)
    assert cache_aware_pipeline((near,), {(far.name,): 50}, stages, seconds) == (near,)
    assert cache_aware_pipeline((near,), {(far.name,): 5000}, {near.name: near}, seconds) == (near,), "it has gone since"


def test_a_long_conversation_that_is_quick_to_prefill_stays_unless_its_pipeline_is_clearly_slower() -> None:
    cold, warm = [stage(range(LAYERS), replace(record(PEERS[name]), capacity=Capacity(1, 1, 1e-3, 3e-5))) for name in "ab"]
    stages = {each.name: each for each in (cold, warm)}

    def chosen(warm_seconds, cold_tokens=0):
        known = {(warm.name,): 2000, (cold.name,): cold_tokens}
        return cache_aware_pipeline((cold,), known, stages, {(cold,): 0.005, (warm,): warm_seconds}.__getitem__)[0]

    assert [chosen(0.005), chosen(0.05), chosen(0.2), chosen(0.05, cold_tokens=1900)] == [warm, warm, cold, cold]


@pytest.mark.parametrize("moved", [range(1, LAYERS), range(3, LAYERS), range(2, LAYERS - 1), range(2)], ids=str)
def test_a_cached_pipeline_is_not_used_once_a_stage_has_moved_to_other_layers(moved) -> None:
    whole, first = stage(range(LAYERS), record(PEERS["a"])), stage(range(2), record(PEERS["b"]))

    def chosen(span):
        last = stage(span, record(PEERS["c"]))
        stages = {each.name: each for each in (whole, first, last)}
        return cache_aware_pipeline((whole,), {(first.name, last.name): 5000}, stages, lambda _: 0.01)

    assert len(chosen(range(2, LAYERS))) == 2
    assert chosen(moved) == (whole,)


def test_no_session_opens_on_stages_that_would_compute_a_layer_twice() -> None:
    stages = [stage(range(2), record(PEERS["a"])), stage(range(1, LAYERS), record(PEERS["b"]))]
    with pytest.raises(PeerLost, match=f"layers 0:2, 1:{LAYERS}, which are not one pipeline"):
        LaneLink(LaneId(0), stages, GREEDY, 16)
