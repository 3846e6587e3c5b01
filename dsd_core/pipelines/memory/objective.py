"""The objective of memory planning and of the split: the lowest predicted time per token.

A draft head or a draft model divides that time by a fixed gain. Context and large passes may then add to it, in this order:

    TARGET_CONTEXT      up to TARGET_SLOWDOWN
    AGENT_CONTEXT       up to AGENT_SLOWDOWN
    UPLOAD_PASS_ROWS    up to UPLOAD_SLOWDOWN, where passes upload weights
    anything further    up to SURPLUS_SLOWDOWN, all of it together

A node applies this to its span (`memory_plan.py`, `stage_plan.py`), and the swarm to its cuts (`partition/context_choice.py`).
"""

HEAD_GAIN = 1.5
"""The factor by which a draft head counts as shortening the time per token. It is between the measured gains of a mixture of
experts and of a dense model."""
DRAFTER_GAIN = 1.3
"""The same for a draft model. Beside a head it counts for nothing, since the head drafts faster on a LAN.
Between homes it may then take SURPLUS_SLOWDOWN."""

TARGET_CONTEXT = 32_768
"""The tokens of one request that a node aims at first. A coding agent's first prompt alone has up to half as many."""
TARGET_SLOWDOWN = 4 / 3
"""The factor by which that may slow decoding. Most large models run only with weights in slower memory."""
CONTEXT_SLACK = 1.1
"""Contexts within this factor count as equal."""
MIN_CONTEXT_GAIN = 1.5
"""The factor by which a context below TARGET_CONTEXT must grow to be worth a move of layers, or a q8_0 KV cache."""

AGENT_CONTEXT = 65_536
"""The context that coding agents need."""
AGENT_SLOWDOWN = 1.2

UPLOAD_PASS_ROWS = 2048
"""The rows of a pass that uploads weights. They make a prefill several times faster than the usual 512."""
UPLOAD_SLOWDOWN = 1.2

SURPLUS_CONTEXT = 131_072
"""The longest context that is worth any time. A coding agent's median request has nearly as many tokens."""
SURPLUS_SLOWDOWN = 1.1
"""The one allowance for further context, for larger passes, and for the even split that prefills faster. A node that holds the
whole model spends it on its memory. A pipeline spends it on its cuts, since a stage cannot know what the others spend."""


def context_level(context: float) -> int:
    """Return the longest of the contexts that the objective asks for which `context` reaches, or 0."""
    return max((level for level in (TARGET_CONTEXT, AGENT_CONTEXT) if context >= level), default=0)


def context_kept_by_head(context: float) -> float:
    """Return how much of a `context` must remain beside a draft head: TARGET_CONTEXT, or most of a shorter one."""
    return min(TARGET_CONTEXT, 3 / 4 * context)
