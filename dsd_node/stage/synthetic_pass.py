"""A forward pass over made-up input, for timing a span and for checking that it works.

Its time is that of an idle machine: it leaves out what other programs take of a CPU. A node times itself just while the gateway
beside it starts, and the layers are split by the result. Lasting load shows in the passes of requests.
"""

import time

import numpy as np

from dsd_core.errors import OutOfCapacity
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import NO_HISTORY, ChoiceRule
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.model.cpu_cores import uncontended_seconds
from dsd_engine.model.interface import Span, TreeRows, compute_alone, core_times
from dsd_engine.model.sampler import Sampler, SampleRequest
from dsd_engine.model.swapping import Allocation, SwappingSpan

GREEDY = Sampler(ChoiceRule(SamplingParams()))


def check_span(span: Span) -> float | None:
    """Check that a span works, and return the seconds of a pass of one row. Beside a cached conversation it is only pinged."""
    if isinstance(span, SwappingSpan) and span.would_copy_for(1):
        span.ping()
        return None
    return time_synthetic_pass(span, 1)


def time_synthetic_pass(span: Span, rows: int, seed: int = 0, *, is_prompt: bool = False) -> float:
    """Return the seconds of a forward pass over `rows` tokens, with a greedy verdict for each unless `is_prompt`.

    Raises OutOfCapacity if it does not fit, or would displace a conversation's KV cache.
    """
    if isinstance(span, SwappingSpan) and span.would_copy_for(rows):
        raise OutOfCapacity("a synthetic pass would displace a cached conversation", "time it later")
    return _time_pass(span, rows, seed, is_prompt=is_prompt)


def time_pass_beside_prefixes(span: Span) -> float:
    """Return the seconds of a pass of one row beside the cached prefixes. Raises OutOfCapacity if it would displace one."""
    if isinstance(span, SwappingSpan) and span.displaced_by(Allocation(1)):
        raise OutOfCapacity("a synthetic pass would displace a cached conversation", "time it later")
    return _time_pass(span, 1, 0, is_prompt=False)


def _time_pass(span: Span, rows: int, seed: int, *, is_prompt: bool) -> float:
    positions = np.arange(rows, dtype=np.int64)
    hidden = None
    if not span.starts:
        # Identical rows would all be routed to the same experts, and look too cheap.
        values = np.random.default_rng(seed).random((rows, span.hidden_size), dtype=np.float32) - np.float32(0.5)
        data = values.view(np.uint16)[:, 1::2] if span.states is DType.BFLOAT16 else values.astype(span.states.value)
        hidden = HiddenStates(span.states, rows, span.hidden_size, data.tobytes())
    asked = [] if is_prompt else list(range(rows))
    sampling = SampleRequest(GREEDY, [NO_HISTORY] * len(asked)) if span.ends else None
    kv_cache, tokens = span.reserve(rows), positions % span.vocab_size
    keep = None if is_prompt else 1  # Without drafts, a hybrid would take the rows for a prompt, and save a checkpoint.
    frame = TreeRows(kv_cache, positions + 1, positions, positions, (), tokens, hidden, asked, keep=keep, sampling=sampling)
    before = core_times(span)
    started = time.perf_counter()
    try:
        compute_alone(span, frame)
        return uncontended_seconds(time.perf_counter() - started, before, core_times(span))
    finally:
        kv_cache.close()
