"""DSD and llama.cpp's RPC on emulated machines: each has one GPU, whose passes are sleeps, and one uplink.

    python -m benchmarks devices [--rpc DIR]      the steps `decode` and `prefill`, in their default settings
    python -m benchmarks devices STEP ...         one step; STEP --help lists its options

    agent_turns  the headline: agents' turns over HTTP beside llama-server, at up to 94,000 cached tokens
    decode       the speculation modes on short greedy prompts: TPOT, graph reuse, and drafts and rows per token
    prefill      TTFT of a long prompt, and the rows per pass
    second_chat  what a hybrid prefills again for a second chat or question, and the first one's TTFT
    homes        what limited, lossy links and routers cost a 70B model in three homes
    acceptance   TPOT with a real pair's acceptance, and what adaptive acceptance gains and loses
    head         TPOT with the toy EAGLE-3 head as the only source of drafts
    up           TPOT of two `dsd up` that find their own drafter, against a client that is given it

All other code is real. The bed needs Linux, root, a C compiler, `ip` and `nft`.
"""

import sys
from collections.abc import Sequence
from importlib import import_module

from dsd_core.errors import DsdError

STEPS = ("decode", "prefill", "agent_turns", "second_chat", "homes", "acceptance", "head", "up")
DEFAULT_STEPS = ("decode", "prefill")


async def main(arguments: Sequence[str]) -> None:
    if arguments and arguments[0] in STEPS:
        steps, arguments = arguments[:1], arguments[1:]
    elif {"-h", "--help"} & set(arguments):
        return print(__doc__)
    else:
        steps = DEFAULT_STEPS
    try:
        for step in steps:
            await import_module(f"benchmarks.devices.{step}").main(arguments)
    except (DsdError, OSError) as error:
        sys.exit(f"devices: {error}")
