"""One switch of models from end to end. `make faults-weights` has the failures."""

import pytest

from dsd_node.switching.requests import Step
from tests.node.placement.test_hours import survey_until
from tests.node.switching.swarm import LARGE, SMALL, started
from tests.swarm_client import swarm_client

__all__ = ["started"]


@pytest.mark.faults("sessions")
async def test_two_nodes_switch_to_a_model_that_needs_both(started, monkeypatch):
    monkeypatch.setattr(
        "dsd_node.membership.gossip_calls.MIN_CALL_SECONDS", 60.0
    )  # A busy host must not make a node seem dead.
    async with started(SMALL) as swarm:
        async with swarm_client([swarm.token], SMALL, "none") as client:
            await survey_until(client, lambda found: [peer.state for peer in found.peers] == ["serving"] * 2)
        report = await swarm.use(LARGE)
        assert (report.step, report.detail) == (Step.DONE, f"the swarm serves {LARGE}")
        assert sorted(line[12:].partition(":")[0] for line in report.plan[:2]) == ["desktop", "laptop"], report.plan
        assert len(await swarm.answer(LARGE)) == 8
        assert swarm.loads("desktop")[:2] == swarm.loads("laptop")[:2] == [SMALL, LARGE]
