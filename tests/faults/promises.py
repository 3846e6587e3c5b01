"""Promised times. `simulation/test_promised_times.py` asserts them exactly, and the tests with real processes as medians."""

import secrets

from dsd_core.speculation.round_clock import MIN_ROUND_TIMEOUT_SECONDS
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.wire.codec import SESSION_ID_BYTES, rule_to_wire
from dsd_core.wire.v1 import stage_pb2

KILLED_SECONDS = 1.0
"""The longest stall of an answer whose stage is killed."""
SILENT_SECONDS = 7.0
"""The longest stall for a stage that is frozen or cut off."""
BLOCKED_SECONDS = MIN_ROUND_TIMEOUT_SECONDS + 1.0
"""The longest stall for a stage whose event loop is blocked: the deadline of a short round, and a second."""
PARTITION_SECONDS, BACK_SECONDS = 30.0, 10.0
"""After a partition of the first length, a node serves again within the second."""
REFUSAL_SECONDS = 0.1
"""The time in which a full node refuses an `open_request`."""


def open_request(positions: int, stage: stage_pb2.DescribeResponse) -> stage_pb2.OpenSessionRequest:
    """Return the request of a caller that skips the queue."""
    return stage_pb2.OpenSessionRequest(
        session_id=secrets.token_bytes(SESSION_ID_BYTES),
        first_layer=stage.first_layer,
        end_layer=stage.end_layer,
        max_tokens=positions,
        reserved_tokens=positions,
        sampling=rule_to_wire(ChoiceRule(SamplingParams(), 0, 0)),
        idle_seconds=60,
    )
