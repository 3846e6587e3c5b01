"""All of `tests/client/swarm/session/test_relaxation.py` on llama.cpp's engine."""

from tests.client.swarm.session.test_relaxation import *  # noqa: F403
