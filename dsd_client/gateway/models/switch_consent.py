"""Whether the running request may switch the swarm to a stored model, which takes the present one away from everybody else."""

from contextvars import ContextVar
from enum import Enum, auto


class Consent(Enum):
    GIVEN = auto()
    """An app names the model, or the page's user has confirmed the switch."""
    MISSING = auto()
    """The page has not asked its user, since the model was still served when it last looked."""
    NEVER = auto()
    """A paired device has none of the controls, so it only uses the models that are served."""


switch_consent = ContextVar("switch_consent", default=Consent.GIVEN)
"""The tasks that a request starts inherit it, such as the page's answers, which pass through no route of the APIs."""
