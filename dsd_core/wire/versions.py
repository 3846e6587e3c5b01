"""The check of the protocol in the first exchange between two peers.

A node describes itself to a caller of its own or a later protocol, and the caller decides. So the newer side always words the
refusal, and can name the release of the older one.
"""

from dsd_core.errors import Refused
from dsd_core.membership.releases import describe_mismatch
from dsd_core.release import PROTOCOL_VERSION, RELEASE
from dsd_core.wire.v1 import drafter_pb2, stage_pb2

FIRST_PROTOCOL = 1


def describe_request(*, cpu_salt: bytes = b"", awaits_stage: bool = False, padding: bytes = b"") -> stage_pb2.DescribeRequest:
    return stage_pb2.DescribeRequest(
        protocol_version=PROTOCOL_VERSION,
        oldest_protocol_version=FIRST_PROTOCOL,
        cpu_salt=cpu_salt,
        awaits_stage=awaits_stage,
        padding=padding,
    )


def describe_drafter_request() -> drafter_pb2.DescribeDrafterRequest:
    return drafter_pb2.DescribeDrafterRequest(protocol_version=PROTOCOL_VERSION, oldest_protocol_version=FIRST_PROTOCOL)


def require_current_caller(protocol: int) -> None:
    """Refuse a caller of an earlier protocol, in words for that caller's user."""
    if protocol < PROTOCOL_VERSION:
        cause = f"a node of the swarm runs DSD {RELEASE} with protocol {PROTOCOL_VERSION}, and this machine speaks {protocol}"
        raise Refused(cause, "update DSD on this machine")


def require_same_protocol(peer: str, protocol: int, release: str = "") -> None:
    """Refuse a `peer` that has described itself in another protocol, and say which side to upgrade."""
    if protocol != PROTOCOL_VERSION:
        raise Refused(describe_mismatch(peer, protocol, release))
