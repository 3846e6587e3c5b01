"""The machines of `--machines`, and those of a swarm's records."""

import random
from contextlib import suppress
from dataclasses import replace

import pytest

from dsd_core.errors import UsageError
from dsd_core.membership.orders import SwitchInfo
from dsd_core.membership.record import MachineInfo, Role
from dsd_core.network.identity import Identity
from dsd_core.sizes import GIB
from dsd_node.forecast.machines import machines_in, parse_machines
from dsd_node.forecast.resources import hardware_of
from dsd_node.sizing import Sizing
from tests.core.membership.conftest import record_of


def hardware(text):
    return [hardware_of(machine.resources) for machine in parse_machines(text, Sizing())]


def test_a_pc_has_its_card_and_ram_less_what_other_programs_and_the_headroom_take():
    large, small = hardware("16+12/64")
    assert [round(each.gpus[0].budget / GIB, 1) for each in (large, small)] == [13.7, 9.7]
    assert [each.host_budget for each in (large, small)] == [26 * GIB, 58 * GIB]
    assert [each.gpus[0].bytes_per_second for each in (large, small)] == [400e9, 330e9]
    assert hardware(" 16 GB + 12G/64gb ") == [large, small]


def test_unified_memory_counts_once():
    mac, halo = hardware("mac32+halo128")
    assert (mac.total_bytes <= 27 * GIB, 96 * GIB < halo.total_bytes <= 123 * GIB) == (True, True)


def test_equal_machines_are_numbered():
    assert [each.name for each in parse_machines("12+16+12", Sizing())] == ["12 GB PC #1", "16 GB PC", "12 GB PC #2"]


BAD_LISTS = "", "+", "16+", "16,12", "16x2", "0", "-4", "1", "999", "nan", "1e3", "16/0", "16/", "mac", "mac2", "8+" * 8 + "8"


@pytest.mark.parametrize("text", BAD_LISTS)
def test_a_bad_list_of_machines_is_refused_in_one_line(text):
    with pytest.raises(UsageError, match=r"^--machines [^\n]+$"):
        parse_machines(text, Sizing())


def test_any_text_gives_machines_with_memory_or_a_refusal():
    chance, pieces = random.Random(0), ["1", "2", "8", "0", "+", "/", ".", " ", "mac", "halo", "gb", "\n"]
    for _ in range(500):
        with suppress(UsageError):
            assert all(each.fast_bytes > 0 for each in hardware("".join(chance.choices(pieces, k=chance.randrange(6)))))


def test_records_give_their_stated_resources_and_older_ones_an_assumed_ram():
    stated = parse_machines("16/64", Sizing())[0].resources
    new = record_of(Identity.ephemeral(), machine=MachineInfo("desk", "RTX", 1, resources=stated), switch=SwitchInfo())
    old = record_of(Identity.ephemeral(), machine=MachineInfo("old", "GTX", 7 * GIB), round_trips={new.handle: 0.03})
    relay = replace(new, peer=Identity.ephemeral().peer_id, role=Role.RELAY)
    found = {machine.name: machine for machine in machines_in([new, old, relay], new.peer)}
    desk, other = found.pop("desk"), found.pop("old")
    assert (found, desk.resources, desk.assumed_memory, desk.is_own, desk.follows_switches) == ({}, stated, "", True, True)
    assert (other.assumed_memory, other.follows_switches, other.round_trips) == ("32 GB of RAM", False, {"desk": 0.03})
    assert hardware_of(other.resources).total_bytes == (7 + 26) * GIB
