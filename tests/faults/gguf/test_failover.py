"""All of `tests/client/session/test_failover.py` on llama.cpp's engine."""

from tests.client.session.test_failover import *  # noqa: F403
from tests.simulation.world import in_real_time

globals().update({name: in_real_time(test) for name, test in globals().items() if name.startswith("test_")})
