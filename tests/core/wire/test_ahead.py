"""Grants and the progress of a run survive the wire, and malformed ones raise only ProtocolError."""

import random
from contextlib import suppress

import pytest

from dsd_core.errors import ProtocolError
from dsd_core.speculation.events import DraftKind, Origin, RunProgress, SourceCounts
from dsd_core.speculation.frames import MAX_END_TOKENS, MAX_TREE_TOKEN_ID, NO_TIME, Frame, Grant
from dsd_core.wire.ahead import grant_from_wire, progress_from_wire, progress_to_wire
from dsd_core.wire.codec import frame_from_wire, frame_to_wire
from dsd_core.wire.v1 import stage_pb2


@pytest.mark.parametrize("grant", [Grant(7, 16, 100, (2, 3), may_draft=True), Grant(7, 0)])
def test_a_grant_survives_the_wire(grant):
    frame = Frame((), 0, grant=grant)
    assert frame_from_wire(frame_to_wire(frame, NO_TIME), vocab_size=10) == frame


def test_progress_survives_the_wire():
    origins = Origin.ACCEPTED, Origin.RECOVERED, Origin.BONUS
    run = RunProgress(7, 20, origins, True, 1, 5, 3, (SourceCounts(DraftKind.HEAD, 2, 1, 1),))
    assert progress_from_wire(stage_pb2.StreamVerdictsResponse(nodes=[8, 9, 10], run=progress_to_wire(run))) == run


@pytest.mark.parametrize("fields", [{"after": MAX_TREE_TOKEN_ID, "tokens": 1}, {"end_tokens": range(MAX_END_TOKENS + 1)}])
def test_a_grant_beyond_the_limits_is_refused(fields):
    with pytest.raises(ProtocolError):
        grant_from_wire(stage_pb2.Grant(**fields))


def test_random_progress_is_refused_or_consistent():
    chance, decoded = random.Random(1), 0
    for _ in range(300):
        message = stage_pb2.StreamVerdictsResponse(nodes=range(chance.randrange(3)))
        message.run.origins.extend(chance.choices(range(4), k=chance.randrange(3)))
        message.run.sources.add(kind=chance.choice(["model", "other"]), judged=chance.randrange(3), right=chance.randrange(3))
        with suppress(ProtocolError):
            run = progress_from_wire(message)
            assert len(run.origins) == len(message.nodes)
            assert all(source.right <= source.judged for source in run.sources)
            decoded += 1
    assert 0 < decoded < 300
