"""The size of a test: small in `make test`, full in its fault group, and larger in `make night`."""

import os

_SIZES = ("test", "faults", "night")
_SIZE = _SIZES.index(os.environ.get("DSD_TEST_SIZE", "test"))
IS_NIGHT = _SIZES[_SIZE] == "night"


def count(*sizes: int) -> int:
    """Return this run's size from `sizes`, which ascend. The last also serves every larger run."""
    return sizes[min(_SIZE, len(sizes) - 1)]
