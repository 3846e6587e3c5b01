"""Time the encoding and decoding of hidden states in each format, on one core.

    python -m benchmarks row_coding [--width 8192] [--rows 32] [--repeats 200]

The values are random, with heavy tails. A frame of 32 rows is what a prefill sends at that width.
"""

import argparse
import time
from collections.abc import Sequence
from statistics import median

import numpy as np
from rich.console import Console
from rich.table import Table

from dsd_core.wire.activations import Activations, compress, decompress
from dsd_core.wire.hidden import DType, HiddenStates


def row_seconds(hidden: HiddenStates, activations: Activations, repeats: int) -> float:
    """Return the median processor time per row to encode a frame and decode it again."""
    times = []
    for _ in range(repeats):
        began = time.process_time()
        decompress(compress(hidden, activations), activations, rows=hidden.rows, width=hidden.width, dtype=hidden.dtype)
        times.append(time.process_time() - began)
    return median(times) / hidden.rows


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=8192, help="Values per row.")
    parser.add_argument("--rows", type=int, default=32, help="Rows of a prefill's frame.")
    parser.add_argument("--repeats", type=int, default=200, help="Frames per figure.")
    given = parser.parse_args(arguments)
    values = np.random.default_rng(0).standard_t(3, (given.rows, given.width)).astype(np.float32)
    frame = HiddenStates(DType.FLOAT32, given.rows, given.width, values.tobytes())
    table = Table("", "bytes", "ms in a prefill", "ms alone", title=f"a row of {given.width} values")
    for activations in Activations:
        times = (f"{1000 * row_seconds(hidden, activations, given.repeats):.3f}" for hidden in (frame, frame.only([0])))
        table.add_row(activations, str(activations.row_bytes(given.width, DType.FLOAT32)), *times)
    Console().print(table)
