"""Whether the running request may switch the swarm to a stored model, which takes the present one away from everybody else.

An app consents by naming the model. The page asks its user first.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

has_consent = ContextVar("has_consent", default=True)


@contextmanager
def consent_to_switch(is_given: bool) -> Iterator[None]:
    """Allow or forbid a switch within the block, and in the tasks that it starts."""
    token = has_consent.set(is_given)
    try:
        yield
    finally:
        has_consent.reset(token)
