"""The plan for a draft head, as a pure function of costs and its hit rate.

    rounds       | tip a b | head | tip c d | head |          the last stage
    pipelined    | tip | head | a b | head | c | head |

In rounds, the verdicts wait for the head, and its drafts return with the tip. Pipelined, the tip leaves while the head drafts,
as in DSI, and a rejection is known sooner. But the head then runs after every frame, and the stages need new graphs.

In rounds, one GPU works at a time. A further frame in flight would gain a hybrid little: it is of use only if all drafts before
it were right, and needs a new graph for every pass.
"""

from dataclasses import dataclass, replace

from dsd_core.speculation.frames import MAX_HEAD_DEPTH
from dsd_core.speculation.schedules.plan import BestBlocking, Measurements

MIN_SPEEDUP = 1.05
"""The predicted speedup that a head needs over plain decoding, and pipelining over rounds. Some costs are not measured."""
HOST_DOUBT = 0.5
"""Pipelining needs a further lead of this times the host's share of a round trip: concurrent frames compete for the CPU."""
SWITCH_GAIN = 1.03
"""How many times as fast another depth must be to replace the present one, whose graphs the stages have."""
PIPELINES = ((1, 1), (2, 2), (4, 2), (4, 4), (MAX_HEAD_DEPTH, 1), (MAX_HEAD_DEPTH, 2), (MAX_HEAD_DEPTH, 4))
"""The depths and the rows per frame that are considered for pipelining. The optimum is flat."""
MAX_FIRST_THRESHOLD = 0.3
"""A draft that is so likely always gets a frame."""
HORIZON = 16
"""The tokens after a rejection whose way is worked out. Later ones are taken to follow at the same pace."""
FURTHER_SESSION_SHARE = 0.2
"""The share that each further session adds to a batched step. It is mostly ranking, as the GPU reads the same weights."""


def step_factor(sessions: float, *, is_batched: bool) -> float:
    """Return the time of a head's step for so many sessions of a pass, relative to that for one."""
    return 1 + (FURTHER_SESSION_SHARE if is_batched else 1.0) * max(0.0, sessions - 1)


@dataclass(frozen=True, slots=True)
class HeadCosts:
    step_seconds: float
    """A pass of the head for all sessions of a group."""
    tap_seconds: float = 0.0
    """The time that a round without the head saves on slow links. It is advertised, and may exceed a measured round."""
    drafts_blocks: bool = False
    """Whether one pass drafts all steps."""

    def seconds(self, depth: int) -> float:
        return self.step_seconds * (1 if self.drafts_blocks else depth)


@dataclass(frozen=True, slots=True)
class HeadPlan:
    depth: int
    """The steps to ask for; 0 if the head does not pay."""
    token_seconds: float
    """The time that a draft model must beat on the same measurements: that of plain decoding if the head does not pay."""
    rounds: BestBlocking
    """The best rounds of one frame."""
    frame_rows: int | None = None
    """The rows of each frame, if pipelining is faster than those rounds."""
    first_threshold: float = 0.0
    """The probability that a draft needs to begin a hybrid's frame, with its new graphs: the work's share of a round trip."""


def plan_head(measured: Measurements, costs: HeadCosts, present_depth: int) -> HeadPlan:
    """Plan for a head whose hit rate is `measured.acceptance`."""
    rounds = _best_rounds(measured, costs, present_depth)
    best = HeadPlan(rounds.lookahead, rounds.token_seconds, rounds)
    if not measured.groups:
        seconds, depth, rows = min((_pipelined_seconds(measured, costs, *each), *each) for each in PIPELINES)
        host_share = (measured.frame_host_seconds + measured.new_graph_seconds) / measured.round_trip_seconds
        if (MIN_SPEEDUP + HOST_DOUBT * host_share) * seconds < best.token_seconds:
            is_hybrid = measured.rollback_rows is not None
            work = (measured.curve[0] + measured.frame_host_seconds) / measured.round_trip_seconds
            best = HeadPlan(depth, seconds, rounds, rows, min(work, MAX_FIRST_THRESHOLD) if is_hybrid else 0.0)
    plain_seconds = measured.plain_seconds + measured.graph_seconds(is_steady=True)
    if MIN_SPEEDUP * best.token_seconds >= plain_seconds - costs.tap_seconds:
        return HeadPlan(0, plain_seconds, rounds)
    return replace(best, depth=MAX_HEAD_DEPTH) if costs.drafts_blocks else best


def _best_rounds(measured: Measurements, costs: HeadCosts, present_depth: int) -> BestBlocking:
    options, tokens = [], 1.0
    for depth in range(1, min(MAX_HEAD_DEPTH + 1, len(measured.curve))):
        tokens += measured.acceptance**depth
        extra, drafting = measured.extra(1 + depth), costs.seconds(depth)
        is_one_pass = measured.rollback_rows is None or depth <= measured.rollback_rows
        extra += measured.graph_seconds(is_steady=is_one_pass)
        trip = measured.round_trip_seconds - (measured.late_seconds if is_one_pass else 0.0)
        last_stage = measured.bottleneck_share * (measured.curve[0] + extra) + drafting
        seconds = max(trip + extra + drafting, measured.groups * last_stage)
        options.append(BestBlocking(depth, seconds, seconds / tokens, 0.0, drafting))
    return min(options, key=lambda each: each.token_seconds * (1.0 if each.lookahead == present_depth else SWITCH_GAIN))


def _pipelined_seconds(measured: Measurements, costs: HeadCosts, depth: int, frame_rows: int) -> float:
    """Return the time per token, from when each token after a rejection gets its verdict if all before it are right."""
    p, drafting = measured.acceptance, costs.seconds(depth)
    graph = measured.graph_seconds(is_steady=frame_rows == 1 and measured.rollback_rows is None)
    trip, share = measured.round_trip_seconds + graph, measured.bottleneck_share
    fixed = drafting + measured.service(1) + share * graph + measured.frame_host_seconds
    extras = [measured.extra(rows) for rows in range(1, frame_rows + 1)]
    answered = [trip]
    drafted = [0.0, *[drafting] * depth, trip + drafting]
    while (first := len(answered)) < HORIZON:
        rows = min(frame_rows, drafted[first:].count(drafted[first]))
        extra = extras[rows - 1]
        verdicts_at = max(drafted[first] + trip + extra, answered[-1] + fixed + share * extra)
        answered += [verdicts_at] * rows
        drafted += [verdicts_at + drafting] * rows
    pace = (answered[-1] - trip) / (len(answered) - 1)
    until_rejection = sum([(1 - p) * p**index * seconds for index, seconds in enumerate(answered)])
    until_rejection += p ** len(answered) * (answered[-1] + pace / (1 - p))
    return (1 - p) * until_rejection
