"""The parent's side of a worker's measurements for a benchmark report (`worker/plain_passes.py`)."""

from collections.abc import Callable

from dsd_core.errors import OutOfCapacity
from dsd_core.speculation.costs import CostCurve
from dsd_core.wire.profile import GraphCounts, PlainTimes
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.requests import CountGraphs, Request, TimePlainPasses


def ask_graph_counts(send: Callable[[Request], Message]) -> GraphCounts:
    return GraphCounts(**send(CountGraphs()).fields)


def ask_plain_times(send: Callable[[Request], Message], *, starts: bool) -> PlainTimes | None:
    """Have the worker time llama.cpp alone. Return None if it has no memory for a second context."""
    try:
        timed = send(TimePlainPasses(starts=starts)).fields
    except OutOfCapacity:
        return None
    return PlainTimes(CostCurve(tuple(map(tuple, timed["points"]))), timed["new_graph"])
