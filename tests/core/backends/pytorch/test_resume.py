"""A cached prefix that a session takes over has the capacity that the session has reserved."""

import numpy as np

from tests.core.backends.pytorch.test_prefix_cache import NEARLY, OTHER, TEXT, Session, alone, span

__all__ = ["span"]


def test_a_resumed_prefix_gives_back_the_capacity_that_was_not_reserved(span):
    session = Session(span, 300)
    session.read(TEXT[:10])
    session.read(OTHER[:25], after=10)
    session.read(TEXT[10:30], after=10)  # in slots beyond the new capacity
    session.keep([*range(1, 11), *range(36, 56)])
    span.resume(session.memory, 30, 40)
    assert (session.memory.capacity, session.memory.nbytes) == (40, span.kv_bytes(40))
    np.testing.assert_allclose(Session(span, session.memory, 30).read(TEXT[30:40]), alone(span, TEXT[:40])[30:], **NEARLY)
    session.memory.close()
