"""The score by which a node chooses a span's layout (`layout_search.py`), and a swarm its split (`context_choice.py`).

    score = the time per token at USUAL_DEPTH * the prices of a short context, of few snapshots, and of the pass size

The lowest score wins. A draft head or a draft model divides it by a fixed gain. If the user has given a context, it is the only
one that is scored.

A node scores its span without knowing the other stages, so it may give up speed for a context that another stage cannot hold.

The score has two exceptions. A whole model that fits one machine's GPUs spills only for a draft head, a draft model, or
AGENT_CONTEXT at up to AGENT_SLOWDOWN. And no machine is added to lengthen a context beyond AGENT_CONTEXT, or to raise one that
is within CONTEXT_SLACK of TARGET_CONTEXT.
"""

import math

HEAD_GAIN = 1.5
"""The factor by which a draft head counts as shortening the time per token. It is between the measured gains of a mixture of
experts and of a dense model."""
DRAFTER_GAIN = 1.3
"""The gain of a draft model. Beside a head it counts for nothing, since the head drafts faster on a LAN.
Between homes it may then take SURPLUS_SLOWDOWN."""

TARGET_CONTEXT = 32_768
"""The context below which half the length counts as twice the time. A coding agent's first prompt takes up to half."""
AGENT_CONTEXT, AGENT_SLOWDOWN = 65_536, 1.2
"""The context that coding agents need, and what it is worth beyond TARGET_CONTEXT."""
CONTEXT_LEVELS = (AGENT_CONTEXT, TARGET_CONTEXT, 24_576, 16_384, 12_288, 8192, 6144, 4096)
"""The contexts that are scored. Memory beyond the chosen one still lengthens the context."""
USUAL_DEPTH = 8192
"""The conversation that is scored. At twice this, an 8B model would rather lose TARGET_CONTEXT than pay for q8_0."""
CONTEXT_SLACK = 1.1
"""Contexts within this factor count as equal."""
MIN_CONTEXT_GAIN = 1.5
"""The factor by which a context below TARGET_CONTEXT must grow to be worth a move of layers."""
SURPLUS_SLOWDOWN = 1.1
"""The slowdown that a split accepts for a context beyond its level, or for the even cuts that prefill faster."""

SNAPSHOT_PRICES = {4: 1.0, 3: 1.01, 2: 1.095, 0: 1.34}
"""A hybrid's time per token by the snapshots of its recurrent states, as raced on emulated cards (BENCHMARKS.md). Three drafts
are the most that usually pay, and a single snapshot would suit only frames that are too short to pay."""
PASS_PRICES = {512: 1.0, 256: 1.02, 128: 1.5, 64: 2.0}
"""The price of each pass size, for its slower prefill. Below 256 rows, a GPU is no longer saturated.

On emulated cards, 2,300 new tokens had a TTFT of 2.95 s with passes of 256 rows on one stage, and of 2.90 s with 512. Those are
four runs each of `python -m benchmarks devices agent_turns --result-tokens 2000`, with `--cards 11+11` and `11.3+11.3`.
"""
UPLOAD_PASS_ROWS = 2048
UPLOAD_PASS_PRICES = {UPLOAD_PASS_ROWS: 1.0, 1024: 1.1, 512: 1.2, 256: 1.4, 128: 2.0, 64: 3.0}
"""The prices of passes that upload weights from host memory. A large one spreads that time over more rows."""


def context_price(context: float) -> float:
    """Return the factor by which a context counts as slowing the tokens, compared with AGENT_CONTEXT."""
    if context < TARGET_CONTEXT:
        return AGENT_SLOWDOWN * TARGET_CONTEXT / context
    return math.pow(AGENT_SLOWDOWN, math.log2(AGENT_CONTEXT / min(context, AGENT_CONTEXT)))


def context_level(context: float) -> int:
    """Return TARGET_CONTEXT or AGENT_CONTEXT, whichever is the longest that `context` reaches, or 0."""
    return max((level for level in (TARGET_CONTEXT, AGENT_CONTEXT) if context >= level), default=0)
