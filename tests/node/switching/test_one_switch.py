"""One switch of models from end to end. `make faults-weights` has the failures."""

from dsd_node.switching.requests import Step
from tests.node.switching.swarm import LARGE, SMALL, started

__all__ = ["started"]


async def test_two_nodes_switch_to_a_model_that_needs_both(started, monkeypatch):
    monkeypatch.setattr("dsd_node.placement.moves.STALE_ROUTE_SECONDS", 0.0)
    async with started(SMALL) as swarm:
        report = await swarm.use(LARGE)
        assert (report.step, report.detail) == (Step.DONE, f"the swarm serves {LARGE}")
        assert len(await swarm.answer(LARGE)) == 8
        assert swarm.loads("desktop")[:2] == swarm.loads("laptop")[:2] == [SMALL, LARGE]
