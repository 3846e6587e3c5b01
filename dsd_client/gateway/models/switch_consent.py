"""Whether the running request may switch the swarm to a stored model, which takes the present one away from everybody else.

Only the owner's requests may. An app consents by naming the model, and the page asks its user first.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

owners_app = ContextVar[str | None]("owners_app", default=None)
"""The name of the owner's app that has sent the running request, or None if that is somebody else's."""
has_consent = ContextVar("has_consent", default=True)


@contextmanager
def consent_to_switch(is_given: bool) -> Iterator[None]:
    """Allow or forbid a switch within the block, and in the tasks that it starts."""
    token = has_consent.set(is_given)
    try:
        yield
    finally:
        has_consent.reset(token)
