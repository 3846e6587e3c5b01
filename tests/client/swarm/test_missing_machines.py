"""The words for a machine that has left."""

import time
from dataclasses import replace

import pytest

from dsd_core.address import Address
from dsd_core.errors import cause_of
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import NO_HOLDING, MachineInfo, Reachability, Role, State
from dsd_core.membership.relays import sole_relay
from dsd_core.network.identity import Identity
from dsd_core.reporting.missing_machines import describe_outage, describe_silence, missed_machines
from dsd_core.reporting.swarm_wait import what_is_missing
from tests.core.membership.conftest import HOLDING, record_of

EVENING = time.mktime((2026, 3, 1, 21, 7, 30, 0, 0, -1))


def machine(name, span, **changes):
    fields = {"swarm": b"home", "holding": replace(HOLDING, span=span), "machine": MachineInfo(name)}
    return record_of(Identity.ephemeral(), **fields | changes)


DESK, LAPTOP = machine("desk", range(2)), machine("laptop", range(2, 4))


@pytest.mark.parametrize(
    ("changes", "start", "advice"),
    [
        ({}, "laptop (layers 2:4) stopped answering at 21:07; ", "run `dsd up` on it"),
        ({"state": State.DRAINING}, "laptop (layers 2:4) was paused or stopped at 21:07; ", "`dsd resume`"),
        ({"swarm": b"", "machine": MachineInfo()}, "the node at 127.0.0.1:4100 (layers 2:4) stopped", "another node"),
    ],
)
def test_the_machine_is_named_with_the_time_and_what_to_do(changes, start, advice):
    wait = what_is_missing([DESK], [Departure(replace(LAPTOP, **changes), EVENING)])
    assert (wait.is_outage, wait.message.startswith(start), advice in wait.message) == (True, True, True)


def test_a_machine_is_not_blamed_if_others_hold_its_layers_or_it_had_another_model():
    gone = [Departure(LAPTOP, EVENING)]
    assert describe_outage(HOLDING, [DESK, machine("attic", range(2, 4), state=State.JOINING)], gone) is None
    assert describe_outage(replace(HOLDING, manifest_hash="cd" * 32), [], gone) is None


def test_an_outage_reads_the_same_in_whichever_order_the_departures_are_listed():
    gone = [Departure(LAPTOP, EVENING), Departure(machine("attic", range(2, 4)), EVENING)]
    assert describe_outage(HOLDING, [DESK], gone) == describe_outage(HOLDING, [DESK], gone[::-1])


def test_a_spare_that_left_later_is_not_blamed_for_an_outage():
    spare, stage = Departure(machine("attic", range(2)), EVENING + 1), Departure(LAPTOP, EVENING)
    assert missed_machines(HOLDING, [DESK], [spare, stage]) == [stage]


RELAY = Address("north.example.org", 5100)
NORTH = machine("north", range(2), addresses=(Address(RELAY.host, 4100),))
SERVER = replace(NORTH, role=Role.RELAY, holding=NO_HOLDING)
SOUTH = machine("south", range(2, 4), reachability=Reachability.RELAYED, relays=(RELAY,))


@pytest.mark.parametrize("relay", [NORTH, SERVER, replace(SERVER, machine=MachineInfo("north", problem="paused"))])
def test_a_lost_relay_is_blamed_instead_of_the_machine_behind_it(relay):
    outage = describe_outage(HOLDING, [DESK], [Departure(SOUTH, EVENING), Departure(relay, EVENING)])
    assert cause_of(outage).endswith("was the relay for south")
    for message in (outage, describe_silence([relay, SOUTH])):
        assert message.startswith("north ")
        assert "was the relay for south; start DSD on north" in message


@pytest.mark.parametrize(
    ("alive", "relay"),
    [
        (DESK, Departure(replace(NORTH, state=State.DRAINING, machine=MachineInfo("north", problem="paused")), EVENING)),
        (DESK, Departure(SERVER, EVENING + 3600)),
        (replace(DESK, relays=(RELAY,)), Departure(SERVER, EVENING)),
    ],
    ids=["paused", "lost later", "in use"],
)
def test_a_relay_that_worked_is_not_blamed(alive, relay):
    assert describe_outage(HOLDING, [alive], [Departure(SOUTH, EVENING), relay]).startswith("south (layers 2:4) stopped")


def test_a_relay_that_is_lost_later_is_not_blamed_while_the_machines_record_lasts():
    departed = [Departure(replace(SOUTH, ttl_seconds=960), EVENING), Departure(SERVER, EVENING + 600)]
    assert describe_outage(HOLDING, [DESK], departed).startswith("south (layers 2:4) stopped")


def test_a_swarm_depends_on_one_machine_only_if_no_other_relays():
    assert sole_relay([DESK, NORTH, SOUTH]) == (NORTH, [SOUTH])
    assert sole_relay([DESK, NORTH, replace(SOUTH, relays=(RELAY, Address("east.example.org", 5100)))]) is None
    assert sole_relay([DESK, LAPTOP]) is None


def test_the_cause_of_an_outage_is_told_without_its_advice():
    outage = describe_outage(HOLDING, [DESK], [Departure(SOUTH, EVENING)])
    assert outage.startswith(f"{cause_of(outage)}; ")
