"""Which differences between the models of a swarm's nodes are reported, by nodes, `status` and a waiting gateway."""

from dataclasses import replace

import pytest

from dsd_client.swarm.peers.diagnosis import MAX_LISTED, refusals_of_other_models
from dsd_core.membership.record import State
from dsd_core.network.identity import Identity
from dsd_core.planning.model_mismatch import find_mismatch
from dsd_core.reporting.swarm_wait import what_is_missing
from dsd_core.waiting import Reason
from dsd_engine.model.shape import ModelShape
from tests.core.membership.conftest import HOLDING, record_of

Q8 = replace(HOLDING, model="m:Q8_0", manifest_hash="08" * 32, num_layers=30)
Q4 = replace(Q8, model="m:Q4_1", manifest_hash="04" * 32)
LARGER = replace(Q8, model="larger", manifest_hash="aa" * 32, hidden_size=2 * Q8.hidden_size)
SHAPE = ModelShape(Q8.manifest_hash, 30, Q8.hidden_size, Q8.vocab_size, Q8.max_positions)


def node(holding, first=0, end=30, **changes):
    return record_of(Identity.ephemeral(), holding=replace(holding, span=range(first, end)), **changes)


def test_half_of_another_quantisation_is_useless_and_names_the_swarms():
    mismatch = find_mismatch(node(Q4, 15), [node(Q8, 0, 15)])
    assert (mismatch.is_useless, mismatch.is_outnumbered) == (True, False)
    assert "this node serves 'm:Q4_1'" in mismatch.message
    assert "serves 'm:Q8_0'" in mismatch.message


def test_a_whole_copy_of_another_quantisation_is_reported_but_useful():
    assert not find_mismatch(node(Q4), [node(Q8)]).is_useless


def test_a_fine_tune_under_the_same_name_is_told_apart():
    mismatch = find_mismatch(node(replace(Q8, fingerprint="01"), 15), [node(replace(Q8, fingerprint="02"), 0, 15)])
    assert "other weights of that name" in mismatch.message


@pytest.mark.parametrize(
    ("own", "peers"),
    [
        (node(Q8, 15), [node(Q8, 0, 10)]),
        (node(Q8), [node(LARGER)]),
        (node(Q8, 15), [node(Q8, 0, 10), node(Q4)]),
        (node(Q8, 15), [node(Q4, state=State.DRAINING)]),
    ],
    ids=["same model", "two whole models", "the majority", "a node that leaves"],
)
def test_no_mismatch_is_reported_for_harmless_differences(own, peers):
    assert find_mismatch(own, peers) is None


def test_status_lists_unrelated_models_only_while_layers_are_missing():
    def listed(*records):
        return [str(error) for error in refusals_of_other_models(records, SHAPE).values()]

    [variant] = listed(node(Q8), node(LARGER), node(Q4, 15))
    assert "layers 15:30 of 'm:Q4_1', another quantisation" in variant
    [unrelated] = listed(node(Q8, 0, 15), node(LARGER))
    assert "'larger', another model" in unrelated
    assert len(listed(*(node(Q4) for _ in range(2 * MAX_LISTED)))) == MAX_LISTED


@pytest.mark.parametrize(
    ("records", "reason", "text"),
    [
        ([], Reason.PEERS, "has a model yet"),
        ([node(Q8, 4, 9), node(Q8, 12, 20)], Reason.LAYERS, "layers 0:4, 9:12, 20:30 of 'm:Q8_0'"),
        ([node(Q8, 0, 15), node(Q8, 15, state=State.DRAINING)], Reason.LAYERS, "layers 15:30"),
        ([node(Q8, 0, 15), node(Q4, 15)], Reason.LAYERS, "the same model and quantisation"),
        ([node(Q8, 0, 15), node(Q8, 10, state=State.JOINING)], Reason.LOADING, "layers 15:30 of 'm:Q8_0' are still loading"),
    ],
)
def test_a_waiting_gateway_says_what_is_missing(records, reason, text):
    wait = what_is_missing(records)
    assert (wait.reason, wait.records) == (reason, tuple(records))
    assert text in wait.message


def test_one_complete_model_ends_the_wait():
    assert what_is_missing([node(Q8, 0, 15), node(Q8, 15), node(Q4, 15)]) is None
