"""A sample of the swarm's guarantees, run on the llama.cpp backend."""

from typing import Any

import pytest

from dsd_core.errors import Refused
from testbed.simulation.world import in_real_time
from tests.client.swarm.drafters import test_remote_drafter as drafting
from tests.client.swarm.drafters.conftest import start_drafter  # noqa: F401  # a fixture
from tests.client.swarm.session import test_auditing as audits
from tests.client.swarm.session import test_failover as failover
from tests.client.swarm.session.test_failover import replicas  # noqa: F401  # a fixture
from tests.conftest import InProcessSwarm
from tests.engine.weights.gguf.twin import Twin
from tests.swarm_client import swarm_client


@pytest.mark.faults("gguf")
@pytest.mark.parametrize(("speculation", "standby"), [("streaming", 0), ("off", 1)])
async def test_a_dead_stage_is_replaced_without_changing_the_output(
    replicas: InProcessSwarm, target: Twin, drafter: Twin, speculation: str, standby: int  # noqa: F811
) -> None:
    await failover.test_a_dead_stage_is_replaced_without_changing_the_output(replicas, target, drafter, 1, standby, speculation)


@pytest.mark.faults("gguf")
async def test_sessions_move_off_a_draining_stage(
    replicas: InProcessSwarm, target: Twin, drafter: Twin  # noqa: F811
) -> None:
    await in_real_time(failover.test_sessions_move_off_a_draining_stage)(replicas, target, drafter, 0, "blocking")


@pytest.mark.faults("gguf")
async def test_a_dishonest_stage_is_banned_and_honest_ones_get_no_strikes(new_swarm: InProcessSwarm, target: Twin) -> None:
    await audits.test_a_dishonest_stage_is_banned_after_one_request_and_then_avoided(new_swarm, target)


@pytest.mark.faults("gguf")
async def test_a_remote_drafter_gives_the_same_output_as_a_local_one(
    start_drafter: Any, one_stage: InProcessSwarm, target: Twin, drafter: Twin  # noqa: F811
) -> None:
    await drafting.test_a_remote_drafter_gives_the_same_output_as_a_local_one(start_drafter, one_stage, target, drafter, None)


async def test_a_client_with_different_weights_is_refused(one_stage: InProcessSwarm, target: Twin, drafter: Twin) -> None:
    """A fine-tune has the same tensor names and shapes, but different weights."""
    with pytest.raises(Refused, match=r"serves another model, .*; name that one with --model, or join peers") as told:
        async with swarm_client(one_stage.addresses, str(drafter)):
            pass
    assert "\n" not in str(told.value)
