"""The range of hidden states that a span accepts, whether its parent or its worker has received them."""

import numpy as np
from numpy.typing import NDArray

MAX_HIDDEN_MAGNITUDE = 1e30
"""The bound on the magnitude of hidden states.

Larger values overflow float32 within a few layers and corrupt the KV cache for other sessions too.
"""


def is_in_range(states: NDArray[np.float32]) -> bool:
    """Return whether all values are finite and small enough not to overflow in later layers."""
    if not states.size:
        return True
    # argmin and argmax find a NaN too, and cost less to call than min and max.
    return states.item(states.argmin()) > -MAX_HIDDEN_MAGNITUDE and states.item(states.argmax()) < MAX_HIDDEN_MAGNITUDE
