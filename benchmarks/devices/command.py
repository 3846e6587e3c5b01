"""DSD and llama.cpp's RPC on emulated machines: each has one GPU, whose passes are sleeps, and one uplink.

    python -m benchmarks devices STEP ...      STEP --help lists its options

    agent_turns  agents' turns over HTTP beside llama-server, at up to 94,000 cached tokens
    acceptance   TPOT with a real draft model, against that with the draft cache

All other code is real. The bed needs Linux, root, a C compiler, `ip` and `nft`.
"""

import sys
from collections.abc import Sequence
from importlib import import_module

from dsd_core.errors import DsdError

STEPS = ("agent_turns", "acceptance")


async def main(arguments: Sequence[str]) -> None:
    step, *options = arguments or ["--help"]
    if step not in STEPS:
        print(__doc__)
        sys.exit(step not in ("-h", "--help"))
    try:
        await import_module(f"benchmarks.devices.{step}").main(options)
    except (DsdError, OSError) as error:
        sys.exit(f"devices: {error}")
