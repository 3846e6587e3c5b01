"""The model and layers that a swarm needs from a joining node, derived from its records."""

from dataclasses import replace
from typing import Any

from dsd_core.membership.record import Capacity, PeerRecord, Role, State
from dsd_core.network.identity import Identity
from dsd_core.planning.needs import DEFAULT_LAYER_SECONDS, claims, layer_seconds, served_models, wanted_model
from dsd_core.planning.partition.flow import HeldSpan
from dsd_core.planning.partition.placement import LayerClaim
from tests.core.membership.conftest import HOLDING, record_of

ONE, OTHER = "11" * 32, "22" * 32
UNMEASURED = Capacity(100, 200)


def peer(**changes: Any) -> PeerRecord:
    """A peer's record; its holding's fields may be named, too."""
    holding = {name: changes.pop(name) for name in list(changes) if hasattr(HOLDING, name)}
    return record_of(Identity.ephemeral(), holding=replace(HOLDING, **{"manifest_hash": ONE, **holding}), **changes)


def test_the_model_of_most_peers_is_wanted() -> None:
    wanted = wanted_model([peer(manifest_hash=OTHER), peer(), peer(dtype="bfloat16"), peer(dtype="bfloat16")])
    assert wanted is not None
    assert (wanted.manifest_hash, wanted.names, wanted.dtype) == (ONE, ("target",), "bfloat16")


def test_a_models_names_are_ordered_by_frequency() -> None:
    wanted = wanted_model([peer(model="/home/mia/qwen"), peer(model="Qwen/Qwen3-8B"), peer(model="Qwen/Qwen3-8B")])
    assert wanted is not None
    assert wanted.names == ("Qwen/Qwen3-8B", "/home/mia/qwen")


def test_models_of_drafters_and_draining_nodes_are_not_wanted() -> None:
    assert wanted_model([]) is None
    assert wanted_model([peer(role=Role.DRAFTER), peer(state=State.DRAINING)]) is None


def test_incomplete_models_are_listed_only_if_none_is_complete() -> None:
    """A joining peer's layers count as served."""
    half, rest = peer(span=range(2)), peer(span=range(2, 4), state=State.JOINING)
    others = [peer(manifest_hash=OTHER, span=range(2)) for _ in range(3)]
    assert [model.manifest_hash for model in served_models([half, rest, *others])] == [ONE]
    assert [model.manifest_hash for model in served_models([half, *others])] == [OTHER, ONE]
    assert served_models([]) == []


def test_only_serving_and_joining_stages_of_the_model_claim_layers() -> None:
    serving, joining = peer(), peer(state=State.JOINING)
    others = [peer(manifest_hash=OTHER), peer(role=Role.DRAFTER), peer(state=State.DRAINING), peer(num_layers=8)]
    held = HeldSpan(range(1, 3), 1 / 0.375)
    assert claims([*others, serving, joining], ONE, num_layers=4) == [
        LayerClaim(serving.peer, held),
        LayerClaim(joining.peer, held, is_joining=True),
    ]


def test_an_unmeasured_peer_is_assumed_to_have_the_typical_speed() -> None:
    slow = peer(capacity=Capacity(100, 200, 0.5, 0.1), span=range(0, 3))
    quick, new = peer(span=range(0, 1)), peer(capacity=UNMEASURED, span=range(3, 4))
    usual = (0.2 + 0.375) / 2
    assert layer_seconds([slow, quick, new]) == usual
    assert [claim.held.rate for claim in claims([slow, quick, new], ONE, num_layers=4)] == [1 / 0.6, 1 / 0.375, 1 / usual]


def test_the_default_speed_applies_if_no_peer_is_measured() -> None:
    assert layer_seconds([peer(capacity=UNMEASURED)]) == DEFAULT_LAYER_SECONDS


def test_a_fine_tune_does_not_complete_its_base_but_a_node_without_a_fingerprint_does() -> None:
    base, tuned = peer(span=range(2), fingerprint=ONE), peer(span=range(1, 4), fingerprint=OTHER)
    assert [model.fingerprint for model in served_models([base, tuned])] == [ONE, OTHER]
    assert [model.fingerprint for model in served_models([base, tuned, peer(span=range(1))])] == [OTHER]


def test_the_commit_of_most_peers_is_wanted() -> None:
    commits = ["", "", "", "a" * 40, "b" * 40, "b" * 40]
    wanted = wanted_model([peer(model="org/m", revision=commit) for commit in commits])
    assert wanted is not None
    assert wanted.revisions == {"org/m": "b" * 40}
