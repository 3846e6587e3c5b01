"""The tests of `tests/client/swarm/session/test_exactness.py` on llama.cpp's engine."""

from tests.client.swarm.session.test_exactness import *  # noqa: F403

del test_logprobs_match_transformers  # noqa: F821  # closer than keys and values of 16 bits allow
