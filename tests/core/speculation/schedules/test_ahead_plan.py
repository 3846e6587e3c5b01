"""The predicted time per token of a node that decodes ahead."""

import pytest

from dsd_core.speculation.costs import CostCurve
from dsd_core.speculation.schedules.ahead_plan import NODE_ROUND_SECONDS, ahead_token_seconds
from dsd_core.wire.costs import ahead_seconds_from_wire
from dsd_core.wire.v1 import stage_pb2

GPU = CostCurve(((1, 0.030), (32, 0.060)))
PLAIN = 0.030 + NODE_ROUND_SECONDS


def test_a_node_without_drafts_takes_one_pass_per_token():
    assert ahead_token_seconds(GPU, None) == pytest.approx(PLAIN)


def test_a_draft_model_or_a_head_shortens_the_time_per_token():
    assert ahead_token_seconds(GPU, 0.004) < 0.7 * PLAIN
    assert ahead_token_seconds(GPU, None, has_head=True) < 0.7 * PLAIN


def test_a_slow_draft_model_is_not_used():
    assert ahead_token_seconds(GPU, 0.040) == pytest.approx(PLAIN)


def test_only_a_stage_that_decodes_ahead_has_a_prediction():
    description = stage_pb2.DescribeResponse(pass_rows=[1, 32], pass_micros=[30_000, 60_000], draft_micros=4000)
    assert ahead_seconds_from_wire(description) is None
    description.decodes_ahead = True
    assert ahead_seconds_from_wire(description) == pytest.approx(ahead_token_seconds(GPU, 0.004))
