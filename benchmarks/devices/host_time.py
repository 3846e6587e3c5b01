"""The host's time per round: how long no GPU computes while an answer is being decoded."""

from collections.abc import Sequence

from benchmarks.devices.coding_agent import Turn
from benchmarks.devices.requests import passes
from testbed.emulation.device_time import Piece


def host_ms_per_round(turn: Turn, pieces: Sequence[Piece], stages: int) -> float:
    """Return the idle time of all GPUs between a turn's first and last token, per pass of a stage. It includes the links."""
    begin = turn.first_token_at
    end = begin + sum(turn.gaps_ms) / 1000
    during = sorted((piece for piece in pieces if begin <= piece.started < end), key=lambda piece: piece.started)
    idle_seconds, busy_until = 0.0, begin
    for piece in during:
        idle_seconds += max(0.0, piece.started - busy_until)
        busy_until = max(busy_until, piece.started + piece.device_seconds)
    idle_seconds += max(0.0, end - busy_until)
    rounds = max(1.0, len(passes(during)) / stages)
    return 1000 * idle_seconds / rounds
