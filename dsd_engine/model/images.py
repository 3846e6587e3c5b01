"""The part of the model interface that only spans that can compute image rows have."""

from dsd_core.speculation.images import ImageSupport
from dsd_engine.model.interface import Span


def image_support_of(span: Span) -> ImageSupport | None:
    """Return the images that a span takes in `TreeRows.images`. Backends that take none need not define the attribute."""
    return getattr(span, "image_support", None)
