"""A matcher's mask as token ids, which only tests need."""

import numpy as np


def allowed_ids(matcher, path):
    """Return the ascending ids that may follow `path`, or None if it breaks the grammar or has ended."""
    mask = matcher.mask(path)
    return None if mask is None else np.flatnonzero(np.unpackbits(mask, bitorder="little"))
