"""All of `tests/client/session/test_relaxation.py` on llama.cpp's engine."""

from tests.client.session.test_relaxation import *  # noqa: F403
