"""The tests of `tests/client/swarm/session/test_failover.py` on llama.cpp's engine."""

from testbed.simulation.world import in_real_time
from tests.client.swarm.session.test_failover import *  # noqa: F403

globals().update({name: in_real_time(test) for name, test in globals().items() if name.startswith("test_")})
# It waits ten minutes for the node's return, and never reaches the engine.
del globals()["test_a_draining_node_refuses_new_sessions"]
