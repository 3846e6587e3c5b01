"""All of `tests/client/session/test_failover.py` on llama.cpp's engine."""

from tests.client.session.test_failover import *  # noqa: F403
