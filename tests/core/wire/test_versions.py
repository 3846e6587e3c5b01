"""Protocol version negotiation between peers of different releases."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsd_client.client import Client
from dsd_client.peers import stage
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.errors import Refused
from dsd_core.network.identity import Identity
from dsd_core.wire.codec import protocol_of
from dsd_core.wire.records import signed_from_wire, signed_to_wire
from dsd_core.wire.versions import Versions, versions_from_wire
from dsd_node.rpc import stage as service
from tests.conftest import LAYERS, InProcessSwarm, TinyModel
from tests.core.membership.conftest import signed_by

RELEASES = [Versions(1, 1), Versions(1, 2), Versions(3, 3)]
"""One before the other, one that still speaks the older, and one that has left both behind."""

VERSIONS = st.tuples(st.integers(1, 50), st.integers(1, 50)).map(lambda pair: Versions(min(pair), max(pair)))


@given(VERSIONS, VERSIONS)
def test_both_sides_agree_exactly_if_their_version_ranges_overlap(ours: Versions, theirs: Versions) -> None:
    common = set(range(ours.oldest, ours.newest + 1)) & set(range(theirs.oldest, theirs.newest + 1))
    for one, other in ((ours, theirs), (theirs, ours)):
        if common:
            one.agree(other, peer="the peer")
        else:
            with pytest.raises(Refused, match="update DSD on"):
                one.agree(other, peer="the peer")


def test_the_refusal_says_who_has_to_update() -> None:
    with pytest.raises(Refused, match=r"the peer speaks protocol 1, this side 2 to 3; update DSD on the peer$"):
        Versions(2, 3).agree(Versions(1, 1), peer="the peer")
    with pytest.raises(Refused, match=r"update DSD on this side$"):
        Versions(1, 1).agree(Versions(2, 3), peer="the peer")


def test_a_missing_or_invalid_oldest_version_defaults_to_the_newest() -> None:
    assert versions_from_wire(2, 0) == Versions(2, 2)
    assert versions_from_wire(3, 2) == Versions(2, 3)
    assert versions_from_wire(1, 7) == Versions(1, 1)


@pytest.mark.sampled("core")
@pytest.mark.parametrize("ours", RELEASES, ids=str)
@pytest.mark.parametrize("theirs", RELEASES, ids=str)
async def test_a_client_generates_if_versions_overlap_and_is_refused_otherwise(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch, ours: Versions, theirs: Versions
) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    monkeypatch.setattr(service, "VERSIONS", theirs)
    monkeypatch.setattr(stage, "VERSIONS", ours)
    client = Client([node.address], str(target), "none")
    if {ours.newest, theirs.newest} <= {1, 2} or ours == theirs:
        async with client:
            assert len((await client.generate([5, 6, 7], max_new_tokens=2)).token_ids) == 2
    else:
        with pytest.raises(Refused, match="update DSD on"):
            await client.__aenter__()
        assert node.sessions == 0


def test_a_window_needs_protocol_8_only_while_a_penalty_is_on() -> None:
    rules = (ChoiceRule(SamplingParams(repetition_penalty=penalty, penalty_window=64)) for penalty in (1, 1.1))
    assert list(map(protocol_of, rules)) == [1, 8]


@given(VERSIONS)
def test_a_record_names_any_range_of_versions(versions: Versions) -> None:
    signed = signed_by(Identity.ephemeral(), protocol_versions=versions.ends)
    listed = signed_from_wire(signed_to_wire(signed, 0.0)).record.protocol_versions
    assert Versions(min(listed), max(listed)) == versions
