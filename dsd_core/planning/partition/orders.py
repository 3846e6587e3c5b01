"""The cheapest order and cuts of some stages, by dynamic programming over tables of costs.

`stages[i]` is the cost of stage i for each span, shape [first layer, end layer]. `hops[i, j]` is the cost of going from stage
i to j, and `closing[i, j]` that of a pipeline which ends with i and began with j. Every node breaks ties alike: by the
lowest first stage, the lowest set of stages as a bit mask, and the highest stage before each cut.
"""

import hashlib
import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dsd_core.planning.partition.hops import Seconds

Path = tuple[tuple[int, range], ...]
"""The index and the span of each stage, in layer order; empty if the stages cannot cover the model."""
Level = tuple[NDArray[np.int64], Seconds]
"""The partial pipelines of one length. Each key is a first stage and a bit mask of all stages, in ascending order. The costs
have the shape [key, last stage, layer boundary]."""

ROUNDING = 1e-9
"""The relative error of a sum of costs. A bound must leave out no pipeline that ties with the best."""
MAX_REMEMBERED = 1024
_remembered: dict[bytes, Path] = {}
"""Recent results by a hash of their inputs. Most changes of a record change none of the tables."""


def cheapest_chain(stages: Sequence[Seconds], hops: Seconds) -> Path:
    """Return the cheapest cuts for all of `stages` in their order. The hops only affect rounding, and so the ties."""
    reached = [stages[0][0]]
    for index in range(1, len(stages)):
        reached.append((reached[-1][:, None] + hops[index - 1, index] + stages[index]).min(axis=0))
    if reached[-1][-1] == math.inf:
        return ()
    stop, path = len(reached[0]) - 1, []
    for index in range(len(stages) - 1, 0, -1):
        start = int((reached[index - 1] + hops[index - 1, index] + stages[index][:, stop]).argmin())
        path.append((index, range(start, stop)))
        stop = start
    return ((0, range(stop)), *reversed(path))


def cheapest_order(stages: Sequence[Seconds], hops: Seconds, closing: Seconds, *, uses_all: bool) -> Path:
    """Return the cheapest pipeline over any subset of `stages`, or over all. The time is exponential in their number."""
    digest = hashlib.sha256(bytes([uses_all, len(stages)]))
    for table in (*stages, hops, closing):
        digest.update(table.tobytes())
    if (path := _remembered.get(key := digest.digest())) is None:
        if len(_remembered) >= MAX_REMEMBERED:
            _remembered.clear()
        path = _remembered[key] = _search(stages, hops, closing, uses_all=uses_all)
    return path


def _search(stages: Sequence[Seconds], hops: Seconds, closing: Seconds, *, uses_all: bool) -> Path:
    count, indices = len(stages), np.arange(len(stages))
    costs = np.full((count, count, len(stages[0])), math.inf)
    costs[indices, indices] = [stage[0] for stage in stages]
    levels: list[Level] = [(indices << count | 1 << indices, costs)]
    best, remaining = (math.inf, 0, 0), _least_remaining(stages, hops, closing)
    while len(levels[-1][0]):
        keys, costs = levels[-1]
        if not uses_all or len(levels) == count:
            totals = (costs[:, :, -1] + closing.T[keys >> count])[:, ::-1]
            row, column = divmod(int(totals.argmin()), count)
            best = min(best, (float(totals[row, column]), int(keys[row]), count - 1 - column))
        if len(levels) == count:
            break
        may_win = (costs.min(axis=1) + remaining).min(axis=1) < best[0] * (1 + ROUNDING)
        levels.append(_extended((keys[may_win], costs[may_win]), stages, hops, best[0]))
    total, key, last = best
    if total == math.inf:
        return ()

    stop, path = len(stages[0]) - 1, []
    while last != key >> count:
        key ^= 1 << last
        keys, costs = levels[(key % (1 << count)).bit_count() - 1]
        ways = (costs[keys.searchsorted(key)] + hops[:, last, None] + stages[last][:, stop])[::-1]
        row, start = divmod(int(ways.argmin()), ways.shape[1])
        path.append((last, range(start, stop)))
        last, stop = count - 1 - row, start
    return ((last, range(stop)), *reversed(path))


def _least_remaining(stages: Sequence[Seconds], hops: Seconds, closing: Seconds) -> Seconds:
    """Return a lower bound on what further stages add to a pipeline that ends at each layer boundary. Stages may repeat."""
    arrivals = np.where(np.eye(len(stages), dtype=bool), math.inf, hops).min(axis=0)
    steps = (np.array(stages) + arrivals[:, None, None]).min(axis=0)
    remaining = np.full(len(steps), closing.min())
    for start in range(len(steps) - 2, -1, -1):
        remaining[start] = (steps[start, start + 1 :] + remaining[start + 1 :]).min()
    remaining[-1] = math.inf  # A complete pipeline takes no further stage.
    return remaining


def _extended(level: Level, stages: Sequence[Seconds], hops: Seconds, best: float) -> Level:
    """Append each stage to each partial pipeline that lacks it, and keep those that cost less than `best`."""
    keys, costs = level
    found = []
    for index, stage in enumerate(stages):
        lacking = (keys >> index & 1) == 0
        starts = np.flatnonzero(stage.min(axis=1) < math.inf)
        arrivals = (costs[lacking][:, :, starts] + hops[:, index, None]).min(axis=1)
        is_reached = (arrivals < best).any(axis=0)
        reached = (arrivals.T[is_reached, :, None] + stage[starts[is_reached], None, :]).min(axis=0, initial=math.inf)
        useful = reached.min(axis=1) < best
        found.append((keys[lacking][useful] | 1 << index, reached[useful]))
    longer = np.unique(np.concatenate([each for each, _ in found]))
    costs = np.full((len(longer), *costs.shape[1:]), math.inf)
    for index, (each, reached) in enumerate(found):
        costs[longer.searchsorted(each), index] = reached
    return longer, costs
