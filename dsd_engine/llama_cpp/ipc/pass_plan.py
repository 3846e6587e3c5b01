"""The plan of a forward pass as one array. `worker/batch.py` unpacks it.

    int32: operations, rows | 5 numbers per operation | a position, a count of sequences and a mark per row | the sequences

A pass runs with cold caches, where each numpy call costs as much as a hundred list operations. So both ends use lists.
"""

from collections.abc import Sequence
from itertools import chain

import numpy as np
from numpy.typing import NDArray

REMOVE, COPY = 0, 1
"""KV cache operation codes, packed as (REMOVE, sequence, start, 0, 0) and (COPY, source, target, start, stop)."""
OPERATION_LENGTH = 5


def pack_plan(
    operations: Sequence[Sequence[int]], positions: Sequence[int], sequences: Sequence[Sequence[int]], marks: Sequence[bool]
) -> NDArray[np.int32]:
    """Pack a pass whose rows have these positions and join these sequences. `marks` selects the rows with an output."""
    values = [len(operations), len(positions), *chain(*operations), *positions, *map(len, sequences), *marks]
    return np.array([*values, *chain(*sequences)], np.int32)
