"""All of `tests/client/swarm/session/test_auditing.py` on llama.cpp's engine."""

from tests.client.swarm.session.test_auditing import *  # noqa: F403
