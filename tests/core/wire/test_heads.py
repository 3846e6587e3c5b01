"""The codec of draft heads accepts all that an honest stage sends, and bounds everything else."""

import math
import random

import pytest
from google.protobuf.message import DecodeError

from dsd_core.errors import ProtocolError
from dsd_core.speculation.frames import MAX_HEAD_CANDIDATES, MAX_HEAD_DEPTH, HeadDrafts, HeadInfo
from dsd_core.wire.heads import (
    MAX_TAPS,
    head_drafts_from_wire,
    head_drafts_to_wire,
    head_info_from_wire,
    head_info_to_wire,
    tap_bytes,
    tap_layers_from_wire,
)
from dsd_core.wire.v1 import stage_pb2
from tests.scale import count

pytestmark = pytest.mark.scaled("core")

VOCABULARY, NODE = 50, 7


def some_drafts(chance):
    def step():
        tokens = chance.sample(range(VOCABULARY), chance.randint(1, MAX_HEAD_CANDIDATES))
        return tuple((token, chance.randint(1, 256) / 256) for token in tokens)

    steps = tuple(step() for _ in range(chance.randint(0, MAX_HEAD_DEPTH)))
    return HeadDrafts(NODE, steps, chance.randint(0, 64) / 16, chance.random() < 0.5, chance.randrange(VOCABULARY))


def with_verdict(drafts):
    return stage_pb2.StreamVerdictsResponse(nodes=[NODE], drafts=drafts)


def is_refused(message):
    """Decode a message. If that succeeds, require every bound on which the client relies."""
    try:
        drafts = head_drafts_from_wire(message, VOCABULARY)
    except ProtocolError as error:
        return "\n" not in str(error) or pytest.fail("the error has several lines")
    if drafts is not None:
        assert len(drafts.steps) <= MAX_HEAD_DEPTH
        assert drafts.node in message.nodes or not drafts.steps
        assert 0 <= drafts.seconds < 2**32 / 1e6
        for step in drafts.steps:
            assert 1 <= len(step) == len(dict(step)) <= MAX_HEAD_CANDIDATES
            assert all(0 <= token < VOCABULARY and 0 < confidence <= 1 for token, confidence in step)
    return False


def test_drafts_survive_the_wire():
    chance = random.Random(0)
    for _ in range(count(200, 5000)):
        drafts = some_drafts(chance)
        message = stage_pb2.StreamVerdictsResponse.FromString(with_verdict(head_drafts_to_wire(drafts)).SerializeToString())
        assert head_drafts_from_wire(message, VOCABULARY) == drafts
    assert head_drafts_from_wire(stage_pb2.StreamVerdictsResponse(nodes=[NODE]), VOCABULARY) is None
    assert head_drafts_to_wire(HeadDrafts(NODE, (), 1e9)).micros == 2**32 - 1


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"widths": [1] * 9, "tokens": [1] * 9, "confidences": [0.5] * 9}, "at most 8 steps"),
        ({"widths": [5], "tokens": range(5), "confidences": [0.1] * 5}, "1 to 4 candidates"),
        ({"widths": [2**32 - 1]}, "1 to 4 candidates"),
        ({"widths": [0, 2]}, "1 to 4 candidates"),
        ({"tokens": [1] * 100_000}, "differ in length"),
        ({"confidences": [0.5]}, "differ in length"),
        ({"widths": []}, "differ in length"),
        ({"node": NODE + 1}, "verdict did not come"),
        *(({"confidences": [0.5, bad]}, "confidences") for bad in (0.0, -0.5, 1.5, math.inf, math.nan)),
        ({"tokens": [1, VOCABULARY]}, "vocabulary of 50"),
        ({"tokens": [1, 1]}, "distinct"),
    ],
)
def test_malformed_or_oversized_drafts_are_refused(changes, complaint):
    valid = {"node": NODE, "widths": [2], "tokens": [1, 2], "confidences": [0.5, 0.25]}
    assert not is_refused(with_verdict(valid))
    with pytest.raises(ProtocolError, match=complaint):
        head_drafts_from_wire(with_verdict(valid | changes), VOCABULARY)


def test_mutated_bytes_are_refused_or_within_the_bounds():
    chance, outcomes = random.Random(1), []
    for _ in range(count(2000, 100_000)):
        content = bytearray(head_drafts_to_wire(some_drafts(chance)).SerializeToString())
        at = chance.randrange(len(content))
        content[at : at + chance.choice([0, 1, 1, 1, 4])] = chance.choice([chance.randbytes(1), b"", content])
        try:
            outcomes.append(is_refused(with_verdict(stage_pb2.HeadDrafts.FromString(bytes(content)))))
        except DecodeError:
            continue
    assert min(outcomes.count(True), outcomes.count(False)) > 100


def test_only_a_few_increasing_inner_layers_can_be_tapped():
    chance, accepted = random.Random(2), 0
    for _ in range(count(1000, 20_000)):
        layers = [chance.choice([*range(10), 2**32 - 1]) for _ in range(chance.randint(0, 5))]
        if len(layers) <= MAX_TAPS and layers == sorted(set(layers)) and all(0 < layer < 8 for layer in layers):
            accepted += len(layers) > 1
            assert tap_layers_from_wire(layers, num_layers=8) == tuple(layers)
        else:
            with pytest.raises(ProtocolError, match="layers from 1 to 7"):
                tap_layers_from_wire(layers, num_layers=8)
    assert accepted > 20


def test_a_head_of_an_unknown_kind_is_ignored():
    for head in (HeadInfo("mtp"), HeadInfo("eagle3", (2, 4, 7)), HeadInfo("future", (1, 2, 3, 4, 5)), None):
        described = stage_pb2.DescribeResponse(num_layers=8, head=head and head_info_to_wire(head))
        assert head_info_from_wire(described) == (head if head and head.kind != "future" else None)


def test_a_tap_takes_bandwidth_only_after_its_own_stage():
    assert [tap_bytes((2, 4, 7), end_layer=end, hidden_size=100) for end in (1, 2, 3, 4, 5, 7)] == [0, 0, 200, 200, 400, 400]


def test_announced_drafts_come_alone_and_follow_an_announcing_verdict():
    response = stage_pb2.StreamVerdictsResponse
    verdicts, drafts = response(nodes=[NODE], drafts_follow=True), {"widths": [1], "tokens": [1], "confidences": [0.5]}
    assert head_drafts_from_wire(response(drafts={"node": NODE, **drafts}), VOCABULARY, verdicts).node == NODE
    for message in (response(), response(nodes=[NODE], drafts={}), response(drafts={"node": NODE + 1, **drafts})):
        with pytest.raises(ProtocolError):
            head_drafts_from_wire(message, VOCABULARY, verdicts)
