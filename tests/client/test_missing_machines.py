"""The words for a machine that has left."""

import time
from dataclasses import replace

import pytest

from dsd_client.peers.missing_machines import describe_outage, missed_machines
from dsd_client.peers.swarm_wait import what_is_missing
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import MachineInfo, State
from dsd_core.network.identity import Identity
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


def test_a_spare_that_left_later_is_not_blamed_for_an_outage():
    spare, stage = Departure(machine("attic", range(2)), EVENING + 1), Departure(LAPTOP, EVENING)
    assert missed_machines(HOLDING, [DESK], [spare, stage]) == [stage]
