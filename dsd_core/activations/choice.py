"""Which format a link gets: the most precise one that keeps up with the stages, down to a floor that the weights set."""

import math
import re

import numpy as np

from dsd_core.activations.formats import Activations, NumberType

AUTO, EXACT = "auto", "exact"
"""The formats in a peer record of a node that follows the link, and of one with `--activations fp32`."""

LADDER = tuple(Activations)
"""The formats among which a link's is chosen."""
AMPLE_BANDWIDTH = 50e6
"""The bytes per second (400 Mbit/s) from which a link counts as free. Beyond it, a probe mostly times the two processors."""
LAN_ROUND_TRIP, MIN_LAN_BANDWIDTH = 0.010, 6e6
"""A link with a shorter round trip in seconds is a LAN, unless it carries fewer bytes per second (48 Mbit/s: poor Wi-Fi)."""
USUAL_LAN_ROUND_TRIP = 0.002
"""Seconds. No two homes are nearer than this."""
HOME_BANDWIDTH = 2.5e6
"""The bytes per second (20 Mbit/s) that are assumed of a distant link until it has been measured: a modest home uplink."""
LINK_SHARE = 0.5
"""The part of a row's compute time that its transfer may take. The rest is for other sessions, and for a wrong estimate."""
MIN_ROW_SECONDS = 1e-4
"""The transfer time of a row below which a link counts as free."""
BASE_HOPS, HOPS_PER_BIT = 2, 4
"""The slow hops that may have as few bits as the weights. Their errors add up, and each further bit divides them by about 4."""
SIXTEEN_BIT_TYPES = ("BF16", "F16", "")
"""The names of unquantised weights that are made to be computed in 16 bits. A safetensors checkpoint has no name."""
UNQUANTISED_BITS = 16
MIN_SIXTEEN_BIT_WIDTH = 512
"""The least hidden size for which their floor is measured. Narrower rows are cheap to send, so the toy model stays exact."""

_QUANTISED = re.compile(r"(?:I?Q|TQ|MXFP|NVFP|F(?=8))([1-8])(?:_\w+)?")


def weight_bits(quantisation: str, hidden_size: int) -> int:
    """Return the nominal bits per weight of a quantisation such as "Q4_K_M", or 0 if it allows no compression, as F32."""
    if match := _QUANTISED.fullmatch(quantisation):
        return int(match[1])
    return UNQUANTISED_BITS if quantisation in SIXTEEN_BIT_TYPES and hidden_size >= MIN_SIXTEEN_BIT_WIDTH else 0


def coarsest_format(bits_per_weight: int, hops: int) -> Activations:
    """Return the floor for a pipeline with `hops` slow links, whose error stays well below that of the weights' rounding.

    `python -m benchmarks rotated_error` measures both. Weights of 8 and 16 bits count as 7, since even computing in bf16
    errs several times as much as `rot8`.
    """
    if not bits_per_weight:
        return Activations.FP32
    bits, max_hops = min(bits_per_weight, 7), BASE_HOPS
    while hops > max_hops:
        bits, max_hops = bits + 1, max_hops * HOPS_PER_BIT
    return next((each for each in reversed(LADDER) if each.rotated_bits >= bits), Activations.BF16)


def likely_bandwidth(bandwidth: float | None, round_trip: float) -> float:
    """Return the bytes per second for which a link's format is chosen: infinite on a LAN. `bandwidth` is None if unmeasured."""
    is_near = round_trip < LAN_ROUND_TRIP
    if bandwidth is None:
        return math.inf if is_near else HOME_BANDWIDTH
    return math.inf if bandwidth >= (MIN_LAN_BANDWIDTH if is_near else AMPLE_BANDWIDTH) else bandwidth


def link_format(bandwidth: float, width: int, dtype: NumberType, floor: Activations, compute_row_seconds: float) -> Activations:
    """Return the format for a link of `likely_bandwidth`, in a pipeline whose slowest stage takes that long per prompt row."""
    max_bytes = bandwidth * max(MIN_ROW_SECONDS, LINK_SHARE * compute_row_seconds)
    allowed = LADDER[: LADDER.index(floor) + 1]
    # Among formats that are all too large the smallest wins, and padding can make that a precise one.
    return min(allowed, key=lambda each: max(max_bytes, each.row_bytes(width, dtype)))


def fixed_format(setting: str) -> Activations | None:
    """Return the format that a peer record's `activations` fixes, or None if it follows the link or is not known yet."""
    if setting in ("", AUTO):
        return None
    return next((each for each in Activations if each == setting), Activations.FP32)


def link_row_bytes(
    width: int,
    quantisation: str,
    bandwidth: float | None,
    round_trip: float,
    compute_row_seconds: float,
    hops: int = 1,
    setting: str = AUTO,
) -> int:
    """Predict the bytes of a row of fp32 hidden states on a link, for planning. `setting` is the sender's, as in its record."""
    dtype, floor = np.dtype(np.float32), coarsest_format(weight_bits(quantisation, width), hops)
    chosen = link_format(likely_bandwidth(bandwidth, round_trip), width, dtype, floor, compute_row_seconds)
    return (fixed_format(setting) or chosen).row_bytes(width, dtype)
