"""Speculation on real models, whose answers are computed in batches and replayed in virtual time.

    python -m benchmarks real_models STEP ...      STEP --help lists its options

    quality  the speed of greedy answers, and what adaptive acceptance costs in log-probability and accuracy
    answers  the speed of whole sampled answers under adaptive acceptance, and their KL divergence

Missing model files are downloaded, converted and quantised, which needs llama.cpp's `llama-quantize` on PATH.
"""

import sys
from collections.abc import Sequence
from importlib import import_module

from dsd_core.errors import DsdError

STEPS = ("quality", "answers")


async def main(arguments: Sequence[str]) -> None:
    step, *options = arguments or ["--help"]
    if step not in STEPS:
        print(__doc__)
        sys.exit(step not in ("-h", "--help"))
    try:
        await import_module(f"benchmarks.real_models.{step}").main(options)
    except (DsdError, OSError) as error:
        sys.exit(f"real_models: {error}")
