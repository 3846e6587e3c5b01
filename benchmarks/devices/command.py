"""DSD and llama.cpp's RPC as if each machine had a GPU: every forward pass sleeps until a device would have finished it.

    python -m benchmarks devices [--rpc DIR]      the steps `decode` and `prefill`, in the published settings
    python -m benchmarks devices STEP ...         one step; STEP --help lists its options

    decode      TPOT of the thin pair, graph reuse, and drafts and rows per token
    prefill     TTFT of a long prompt, and the rows per pass

All other code is real. The bed needs Linux and a C compiler.
"""

import argparse
import sys
from collections.abc import Sequence
from importlib import import_module

from dsd_core.errors import DsdError

STEPS = ("decode", "prefill")
DEFAULT_STEPS = ("decode", "prefill")


async def main(arguments: Sequence[str]) -> None:
    if arguments and arguments[0] in STEPS:
        names, arguments = arguments[:1], arguments[1:]
    elif {"-h", "--help"} & set(arguments):
        return print(__doc__)
    else:
        names = DEFAULT_STEPS
    runs = []
    for name in names:
        step = import_module(f"benchmarks.devices.{name}")
        parser = argparse.ArgumentParser(
            f"python -m benchmarks devices {name}",
            description=step.__doc__,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        step.add_options(parser)
        runs.append((step.run, parser.parse_args(arguments)))
    try:
        for run, given in runs:
            await run(given)
    except (DsdError, OSError) as error:
        sys.exit(f"devices: {error}")
