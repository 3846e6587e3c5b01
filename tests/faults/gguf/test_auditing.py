"""All of `tests/client/session/test_auditing.py` on llama.cpp's engine."""

from tests.client.session.test_auditing import *  # noqa: F403
