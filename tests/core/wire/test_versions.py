"""A peer of another protocol is incompatible, and each side learns which one to upgrade."""

import tomllib
from pathlib import Path

import pytest

from dsd_core.errors import Refused
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import NO_HOLDING, PlacementInfo, Role
from dsd_core.network.identity import Identity
from dsd_core.release import PROTOCOL_VERSION, RELEASE
from dsd_core.reporting.missing_machines import describe_outage
from dsd_core.wire.records import record_from_wire, record_to_wire
from dsd_node.rpc import description
from tests.conftest import LAYERS
from tests.core.membership.conftest import HOLDING, record_of
from tests.swarm_client import swarm_client

OLDER, NEWER = PROTOCOL_VERSION - 1, PROTOCOL_VERSION + 1


def said_in(*protocols):
    placement = PlacementInfo(layer_seconds=0.001)
    said = record_to_wire(record_of(Identity.ephemeral(), placement=placement, order=b"order", credential=b"invited"))
    said.name, said.release, said.protocol_versions[:] = b"attic", b"0.7.0", protocols
    return said


def test_the_release_is_the_version_of_the_package():
    assert tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]["version"] == RELEASE


@pytest.mark.parametrize("protocols", [(1, OLDER), (NEWER,)], ids=["older", "newer"])
def test_a_record_of_another_protocol_keeps_only_what_names_and_admits_its_machine(protocols):
    record = record_from_wire(said_in(*protocols))
    assert record.is_incompatible
    assert (record.role, record.holding, record.placement, record.order) == (Role.RELAY, NO_HOLDING, PlacementInfo(), b"")
    assert (record.machine.name, record.release, record.credential) == ("attic", "0.7.0", b"invited")
    assert record.unused_holding == HOLDING


def test_a_later_protocol_may_change_everything_but_the_envelope():
    said = said_in(NEWER)
    said.role, said.state, said.capacity.free_positions = 77, 77, 2**31
    said.ClearField("holding")
    record = record_from_wire(said)
    assert (record.is_incompatible, record.machine.name, record.unused_holding) == (True, "attic", NO_HOLDING)


@pytest.mark.parametrize(
    ("protocol", "words"),
    [(OLDER, "too old for this machine; upgrade DSD there"), (NEWER, "too new for this machine; upgrade DSD here")],
)
def test_an_outage_names_the_machine_and_the_side_to_upgrade(protocol, words):
    assert describe_outage(HOLDING, [record_from_wire(said_in(protocol))], ()) == f"attic runs DSD 0.7.0, which is {words}"


def test_an_incompatible_machine_causes_no_outage_if_the_others_hold_the_model():
    whole = said_in(PROTOCOL_VERSION)
    whole.holding.first_layer, whole.holding.end_layer = 0, HOLDING.num_layers
    assert describe_outage(HOLDING, [record_from_wire(whole), record_from_wire(said_in(OLDER))], ()) is None


def test_a_machine_that_has_left_is_not_hidden_by_an_outdated_one_with_other_layers():
    def holder(name, protocol, first, end):
        said = said_in(protocol)
        said.name, said.holding.first_layer, said.holding.end_layer = name, first, end
        return record_from_wire(said)

    desk = holder(b"desk", PROTOCOL_VERSION, 0, 1)
    departed = [Departure(holder(b"laptop", PROTOCOL_VERSION, 1, HOLDING.num_layers), 0.0)]
    assert describe_outage(HOLDING, [desk, holder(b"attic", OLDER, 0, 1)], departed).startswith("laptop (layers 1:")
    assert describe_outage(HOLDING, [desk, holder(b"attic", OLDER, 1, 2)], departed).startswith("attic runs DSD")


@pytest.mark.parametrize(("protocol", "side"), [(0, "there"), (OLDER, "there"), (NEWER, "here")])
async def test_a_stage_of_another_protocol_gets_no_session(new_swarm, target, monkeypatch, protocol, side):
    node = await new_swarm.start(target, range(LAYERS))
    monkeypatch.setattr(description, "PROTOCOL_VERSION", protocol)
    with pytest.raises(Refused, match=f"the peer at {node.address} runs .*; upgrade DSD {side}$"):
        await swarm_client([node.address], str(target), "none").__aenter__()
    assert node.sessions == 0
