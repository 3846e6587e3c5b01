"""How many prompt rows a stage computes in one forward pass.

    nobody decodes    enough to make the fixed cost negligible, but fewer if later stages would idle too long meanwhile
    others decode     as many as take the time of a few decode passes
    ... unless that would be mostly fixed cost, as on a GPU: then as many as take a few fixed costs, at any depth
    ... and if a reader notices such a pass, it takes turns with the decoding sessions

The size of a frame plays no part: a stage merges and splits them.
"""

import math
from dataclasses import dataclass

from dsd_core.planning.memory.layout import TILE_ROWS
from dsd_node.stage.prefill_costs import MIN_UPLOAD_ROWS, PrefillCosts

CHUNK_SECONDS = 0.1
"""The duration that a prefill pass may always have while no session decodes. A new request waits for the pass to end."""
FIXED_SHARE_ALONE, FIXED_SHARE_SHARED = 0.02, 0.1
"""The fixed cost that is tolerated, relative to the rows' cost: of a lone prompt, and where other prompts wait too."""
MAX_CHUNK_SECONDS, MAX_SHARED_CHUNK_SECONDS = 20.0, 3.0
"""The time limit of a pass for a lone prompt, and beside other sessions. Progress is reported only between passes."""
MIN_LARGE_PASS = 3.0
"""The duration, in fixed costs, that no time limit shortens a pass below."""
MIN_PIPELINED_ROWS, KERNEL_ROWS = 128, 16
"""The smallest pass that is chosen to keep later stages busy. Where that takes over CHUNK_SECONDS, passes shrink in steps of
the rows that a CPU's widest kernel takes at once.

For 350 tokens on four stages, TTFT was 146 ms with one chunk, 118 to 126 ms with chunks of 128, and 140 ms with chunks of 64.
"""
MAX_UNTILED_ROWS, MAX_UNTILED_DEPTH = 512, 1024
"""Only a prompt of at most so many new rows, and cached tokens, has passes below a tile. Those tell nothing about the fixed
cost, and with 2,048 cached tokens a CPU took 1.7 times as long for 63 rows as for 64."""
MAX_FIRST_TRIAL_SHARE, MAX_TRIAL_SHARE = 0.3, 0.05
"""The most that a large pass may add to a prompt's TTFT if it is only tried: to learn the fixed cost, and to confirm it. A
stage that never learns of an upload prefills every prompt seven times too slowly."""
PREFILL_BUDGET_RATIO = 2.5
"""The duration of a prefill pass while other sessions decode, in decode passes. A token waits for one such pass per stage."""
SHARED_LARGE_PASS = 4.0
"""The duration of a large pass beside decoding sessions, in fixed costs. It adds a third to the cost of the rows."""
MIN_LARGE_PASS_GAIN = 1.5
"""How many times cheaper than in a small pass a row must be to justify that stall. A CPU gains less."""
UNNOTICED_STALL_SECONDS = 0.25
"""The stall on all stages together that earns no turn. Text still flows at reading speed, and turns would multiply the TTFT."""
MIN_BUDGET_SECONDS = 0.01
"""The shortest prefill pass that is planned. Nobody notices this delay, and shorter passes are mostly overhead."""
MIN_BUDGET_ROWS = 4
"""The fewest prompt rows of a pass. On a CPU they cost little more than one row."""
MIN_CHUNK_TOKENS = 16
"""The rows of drafts that may share a pass whatever the budget, unless the stage is slow. Smaller parts would add delay."""
MAX_SMALL_PASS_ROWS = 24
"""The most prompt rows of a pass that must avoid an upload. The rest, up to `MIN_UPLOAD_ROWS`, is left for decode rows."""


@dataclass(frozen=True, slots=True)
class Route:
    """A stage's place in a session's pipeline. Other stages are taken to be as fast per layer as this one."""

    later_stages: float = 0.0
    """The layers after this stage, in multiples of its own."""
    stages: float = 1.0
    """All layers, in multiples of its own."""
    link_row_seconds: float = 0.0
    """The time to send one row to the next stage, or 0 if there is none or it is unknown."""


WHOLE_MODEL = Route()


@dataclass(frozen=True, slots=True)
class PassDemands:
    """The constraints that a prefill pass has to allow for."""

    max_rows: int
    """The rows of the span's largest pass."""
    decode_seconds: float | None = None
    """The duration of a decode pass if other sessions decode."""
    is_shared: bool = False
    """Whether other prompts are being prefilled."""
    prompt_rows: int = 0
    """The length of the whole prompt, as far as it is known; 0 if the rows are no prompt."""
    route: Route = WHOLE_MODEL
    depth: int = 0
    """The tokens that the session has in the KV cache."""
    one_row_seconds: float = 0.0
    uses_cpu: bool = False


def prefill_budget(costs: PrefillCosts, load: PassDemands, min_rows: int = MIN_BUDGET_ROWS) -> int:
    """Return the prompt rows of one pass. Beside decoding sessions, it has `min_rows` unless the stage is slow."""
    if not costs.mean_row_seconds:
        return load.max_rows
    if load.decode_seconds is None:
        return min(_without_decoding(costs, load), load.max_rows)
    can_be_large = load.prompt_rows or not turn_rows(costs, load)  # Only prompts wait for their turn.
    if can_be_large and (rows := _large_pass(costs, load, load.decode_seconds)):
        return rows
    return min(_small_pass(costs, load.decode_seconds, min_rows), load.max_rows)


def in_whole_kernels(costs: PrefillCosts, rows: int) -> int:
    """Return the rows of a CPU's pass for a budget of about `rows`. A row costs twice as much in 5 as in 16."""
    whole = max(KERNEL_ROWS, rows - rows % KERNEL_ROWS)
    return whole if whole * costs.mean_row_seconds <= MAX_SHARED_CHUNK_SECONDS else rows


def is_worth_finishing(costs: PrefillCosts, load: PassDemands, rows: int, budget: int) -> bool:
    """Return whether a CPU's pass should grow from `budget` to the `rows` that finish a prompt, beside other sessions.

    A rest of less than a kernel would read all weights again. For a lone prompt it is worth that, since stages then overlap.
    """
    is_near = rows < max(budget, KERNEL_ROWS) + KERNEL_ROWS
    has_others = load.is_shared or load.decode_seconds is not None
    return has_others and is_near and rows * costs.mean_row_seconds <= MAX_SHARED_CHUNK_SECONDS


def turn_rows(costs: PrefillCosts, load: PassDemands) -> int:
    """Return the rows of a pass that takes turns with the decoding sessions, or 0 if passes are short enough to alternate.

    The pass stalls them on every stage in a row, and they then get as long as one stage took. See `turn_seconds`.
    """
    if load.decode_seconds is None or costs.fixed_seconds <= _budget_seconds(load.decode_seconds):
        return 0
    rows = _large_pass(costs, load, load.decode_seconds)
    return rows if costs.seconds(rows) * load.route.stages > UNNOTICED_STALL_SECONDS else 0


def turn_seconds(pass_seconds: float, route: Route) -> float:
    """Return how long long prompts wait after a pass that took its turn."""
    return pass_seconds * route.stages


def _budget_seconds(decode_seconds: float) -> float:
    return max(MIN_BUDGET_SECONDS, PREFILL_BUDGET_RATIO * decode_seconds)


def _large_pass(costs: PrefillCosts, load: PassDemands, decode_seconds: float) -> int:
    """Return the rows of a pass beside decoding sessions that is worth its fixed cost, or 0 if small passes do as well."""
    fixed = costs.fixed_seconds
    seconds = min(SHARED_LARGE_PASS * fixed, max(MAX_SHARED_CHUNK_SECONDS, MIN_LARGE_PASS * fixed))
    if seconds <= _budget_seconds(decode_seconds) or costs.gain_of(seconds, load.max_rows) < MIN_LARGE_PASS_GAIN:
        return 0
    rows = int((seconds - fixed) / costs.row_seconds_at(load.depth))
    return min(max(rows, MIN_UPLOAD_ROWS), load.max_rows)


def _small_pass(costs: PrefillCosts, decode_seconds: float, min_rows: int) -> int:
    seconds, row_seconds = _budget_seconds(decode_seconds), costs.mean_row_seconds
    if costs.fixed_seconds > seconds:
        row_seconds = costs.small_row_seconds or row_seconds
        seconds = min(seconds, MAX_SMALL_PASS_ROWS * row_seconds)
    rows = max(min_rows, int(seconds / row_seconds))
    return min(rows, max(MIN_BUDGET_ROWS, int(MAX_SHARED_CHUNK_SECONDS / row_seconds)))


def _without_decoding(costs: PrefillCosts, load: PassDemands) -> int:
    fixed_share = FIXED_SHARE_SHARED if load.is_shared else FIXED_SHARE_ALONE
    efficient = int(costs.fixed_seconds / (fixed_share * costs.row_seconds))
    rows = max(1, max(efficient, int(CHUNK_SECONDS / costs.mean_row_seconds)) // TILE_ROWS) * TILE_ROWS
    if load.route.later_stages and load.prompt_rows:
        fewest = KERNEL_ROWS if load.prompt_rows <= MAX_UNTILED_ROWS and load.depth <= MAX_UNTILED_DEPTH else TILE_ROWS
        least = min(MIN_PIPELINED_ROWS, max(fewest, CHUNK_SECONDS / costs.mean_row_seconds))
        rounded = _rounded if load.uses_cpu else _rounded_up  # On a GPU, a pass for a few remaining rows costs too much.
        rows = min(rows, max(_rounded_up(least), rounded(_pipelined_rows(costs, load))))
    trial_share = MAX_TRIAL_SHARE if costs.is_fitted else MAX_FIRST_TRIAL_SHARE
    if not load.is_shared and load.route.later_stages * costs.trial_rows < trial_share * load.prompt_rows:
        rows = max(rows, costs.trial_rows)
    limit = MAX_SHARED_CHUNK_SECONDS if load.is_shared or not load.prompt_rows else MAX_CHUNK_SECONDS
    return min(rows, max(MIN_BUDGET_ROWS, _rows_within(costs, max(limit, MIN_LARGE_PASS * costs.fixed_seconds))))


def _pipelined_rows(costs: PrefillCosts, load: PassDemands) -> float:
    """Return the size of pass that minimises TTFT.

    With the prompt's N rows in k equal passes, the part of TTFT that depends on k is k * fixed cost + N / k * the time of a
    row in all later links and stages, which the last pass has still to cross. Until the fixed cost is known, it counts as a
    pass of one row, which reads the weights too.
    """
    route, fixed = load.route, costs.fixed_seconds if costs.is_fitted else load.one_row_seconds
    if not fixed:
        return 0
    tail = load.prompt_rows * (route.later_stages * costs.row_seconds + route.link_row_seconds)
    fewer = max(1, int(math.sqrt(tail / fixed)))
    passes = min((fewer, fewer + 1), key=lambda count: count * fixed + tail / count)
    rows = load.prompt_rows / passes
    if route.link_row_seconds > costs.row_seconds:  # Passes cost nothing as long as they keep the slower link busy.
        rows = min(rows, fixed / (route.link_row_seconds - costs.row_seconds))
    return rows


def _rounded_up(rows: float) -> int:
    step = TILE_ROWS if rows > TILE_ROWS else KERNEL_ROWS
    return math.ceil(rows / step) * step


def _rounded(rows: float) -> int:
    """Round the best size of a pass. A size that is some factor too large costs as much as one that is as much too small."""
    above = _rounded_up(rows)
    below = above - KERNEL_ROWS
    return below if rows <= TILE_ROWS and rows**2 < below * above else above


def _rows_within(costs: PrefillCosts, seconds: float) -> int:
    """Return the most rows that take this long, in whole tiles if there is time for one."""
    rows = int((seconds - costs.fixed_seconds) / costs.row_seconds)
    return rows // TILE_ROWS * TILE_ROWS or rows
