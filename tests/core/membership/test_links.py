"""The choice of the fastest link that two machines share, and the adapters in a record."""

from dataclasses import replace
from ipaddress import IPv4Interface, ip_address

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsd_core.address import Address
from dsd_core.membership.ids import Handle
from dsd_core.membership.links import Adapter, Link, LinkKind, link_in_use, shared_links
from dsd_core.network.identity import Identity
from dsd_core.network.links.interfaces import Interface, link_of
from dsd_core.wire.links import adapters_from_bytes, adapters_to_bytes
from dsd_core.wire.records import record_from_wire, record_to_wire
from tests.core.membership.conftest import record_of

WIFI, GIGABIT, THUNDERBOLT = Link(LinkKind.WIFI, 2400), Link(LinkKind.ETHERNET, 1000), Link(LinkKind.THUNDERBOLT)
ME, OTHER = Handle(b"m" * 10), Handle(b"o" * 10)


def adapter(interface, link, *peers):
    return Adapter(IPv4Interface(interface), link, 4100, peers)


OWN = adapter("169.254.1.1/16", THUNDERBOLT, OTHER), adapter("10.0.0.1/24", GIGABIT), adapter("192.168.1.2/24", WIFI)


@pytest.mark.parametrize(
    ("name", "ip", "megabits", "expected"),
    [
        ("bridge0 bridge0", "169.254.1.2", 0, "Thunderbolt"),
        ("thunderbolt0", "10.0.0.1", 20_000, "Thunderbolt, 20 Gbit/s"),
        ("USB4(TM) P2P Network Adapter Ethernet 3", "169.254.1.2", 20_000, "Thunderbolt, 20 Gbit/s"),
        ("enp2s0", "169.254.1.2", 2500, "direct cable, 2.5 Gbit/s"),
        ("Realtek PCIe GbE Family Controller Ethernet", "192.168.1.2", 100, "Ethernet, 100 Mbit/s"),
        ("Intel(R) Wi-Fi 6 AX201 160MHz Wi-Fi", "192.168.1.2", 1200, "Wi-Fi, 1.2 Gbit/s"),
        ("wlp3s0", "169.254.1.2", 0, "Wi-Fi"),
        ("en0", "192.168.1.2", 0, "LAN"),
        ("docker0", "172.17.0.1", 10_000, None),
        ("tailscale0", "100.64.0.1", 10_000, None),
        ("lo", "127.0.0.1", 0, None),
    ],
)
def test_an_adapter_is_classified_by_its_name_and_address(name, ip, megabits, expected):
    link = link_of(Interface(name, ip_address(ip)), megabits)
    assert (link and link.describe()) == expected


def test_shared_links_are_ordered_by_their_slower_end_and_a_cable_beats_wifi():
    theirs = (
        adapter("192.168.1.3/24", Link(LinkKind.ETHERNET, 10_000)),
        adapter("10.0.0.2/24", Link(LinkKind.ETHERNET, 2500)),
        adapter("172.16.0.2/24", Link(LinkKind.ETHERNET, 100_000)),
        adapter("169.254.9.9/16", THUNDERBOLT),
    )
    found = [(address.host, link) for address, link in shared_links(OWN, theirs).items()]
    assert found == [("169.254.9.9", THUNDERBOLT), ("10.0.0.2", GIGABIT), ("192.168.1.3", WIFI)]


def test_a_node_on_this_machine_has_no_link_and_an_address_that_both_machines_have_is_none():
    assert shared_links(OWN, OWN[:2]) == {}
    assert list(shared_links(OWN, (OWN[1], adapter("192.168.1.3/24", WIFI)))) == [Address("192.168.1.3", 4100)]


def test_the_link_in_use_is_the_one_that_a_node_calls_its_peer_through():
    theirs = adapter("169.254.9.9/16", Link(LinkKind.DIRECT, 2500)), adapter("192.168.1.3/24", WIFI, ME)
    assert link_in_use(OWN, ME, theirs, OTHER) == Link(LinkKind.DIRECT, 2500)
    assert link_in_use(theirs, OTHER, OWN, ME) == WIFI
    assert link_in_use(OWN[1:], ME, theirs, OTHER) is None


def test_adapters_arrive_as_signed_and_one_that_cannot_be_dialled_is_left_out():
    record = record_of(Identity.ephemeral(), adapters=OWN)
    assert record_from_wire(record_to_wire(record)) == record
    undiallable = adapter("127.0.0.2/8", GIGABIT), replace(OWN[1], port=0), OWN[0]
    assert adapters_from_bytes(adapters_to_bytes(undiallable)) == OWN[:1]


@pytest.mark.faults("core")
@settings(max_examples=150, derandomize=True, deadline=None)
@given(st.integers(0, len(adapters_to_bytes(OWN))), st.binary(max_size=4), st.integers(0, 4))
def test_damaged_adapters_decode_to_diallable_ones_or_none(at, inserted, removed):
    content = adapters_to_bytes(OWN)
    for each in adapters_from_bytes(content[:at] + inserted + content[at + removed :]):
        assert Address.parse(str(each.address)).port
        assert not each.address.is_loopback
