"""Converts a machine's profile to and from bytes. Empty and invalid bytes decode to None."""

from itertools import pairwise

from google.protobuf.message import DecodeError

from dsd_core.membership.profile import MAX_POINTS, MAX_STEPS, Curve, Point, Profile, Steps
from dsd_core.wire.v1 import peer_pb2

MAX_UINT32 = 2**32 - 1
MAX_LENGTH_BYTES = 32
"""The size of a bit set of span lengths. A record states its reach in bytes, so no span is longer than 255 layers."""


def profile_to_bytes(profile: Profile | None) -> bytes:
    if profile is None:
        return b""
    first, middle, last = map(_curve_to_wire, (profile.first, profile.middle, profile.last), profile.surcharges)
    said = peer_pb2.Profile(first=first, middle=middle, last=last, given_context=min(profile.given_context, MAX_UINT32))
    bits = sum(1 << length for length in profile.headless_lengths)
    said.headless_lengths = bits.to_bytes((bits.bit_length() + 7) // 8, "little")
    return said.SerializeToString(deterministic=True)


def profile_from_bytes(content: bytes) -> Profile | None:
    if not content:
        return None
    try:
        said = peer_pb2.Profile.FromString(content)
        first, middle, last = map(_curve_from_wire, (said.first, said.middle, said.last))
        bits = int.from_bytes(said.headless_lengths[:MAX_LENGTH_BYTES], "little")
        headless = frozenset(length for length in range(bits.bit_length()) if bits >> length & 1)
        surcharges = tuple(_steps_from_wire(curve.surcharges) for curve in (said.first, said.middle, said.last))
        return Profile(first, middle, last, headless, surcharges, said.given_context)
    except (DecodeError, ValueError):
        return None


def _curve_to_wire(curve: Curve, surcharges: Steps) -> peer_pb2.Profile.Curve:
    return peer_pb2.Profile.Curve(
        lengths=[point.length for point in curve],
        centilayers=[min(round(100 * point.relative_time), MAX_UINT32) for point in curve],
        context_tokens=[min(point.context, MAX_UINT32) for point in curve],
        surcharges=bytes(value for step in surcharges for value in step),
    )


def _curve_from_wire(said: peer_pb2.Profile.Curve) -> Curve:
    """Parse a curve. Raises ValueError unless the columns are equally long, all values positive, and the lengths increasing."""
    rows = list(zip(said.lengths, said.centilayers, said.context_tokens, strict=True))
    if len(rows) > MAX_POINTS or not all(map(all, rows)) or any(one >= other for one, other in pairwise(said.lengths)):
        raise ValueError("a curve of a profile is malformed")
    return tuple(Point(length, centilayers / 100, context) for length, centilayers, context in rows)


def _steps_from_wire(content: bytes) -> Steps:
    """Parse a curve's steps. Raises ValueError unless the bytes are pairs, and their lengths increase."""
    steps = tuple(zip(content[::2], content[1::2], strict=True))
    if len(steps) > MAX_STEPS or any(one >= other for one, other in pairwise(content[::2])):
        raise ValueError("the surcharges of a profile are malformed")
    return steps
