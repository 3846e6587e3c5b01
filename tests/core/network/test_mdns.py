"""The content of mDNS records. Nothing here sends a packet; faults/home/test_lan.py does."""

import random

from zeroconf.asyncio import AsyncServiceInfo

from dsd_core.address import Address
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.mdns import MAX_ADDRESSES, PEER, PROOF, SERVICE, SIGNATURES, announcement, member_in
from dsd_core.network.seeds import Seeds

CODE = JoinCode.generate()
OURS, THEIRS, PUBLIC = Seeds.parse([CODE.encode()]), Seeds.parse([JoinCode.generate().encode()]), Seeds()
ALICE, BOB = (Identity.ephemeral().peer_id for _ in range(2))
ADDRESSES = (Address("2001:db8::1", 4100), Address("192.168.1.2", 4100), Address("100.64.0.1", 4100))


def announced(properties):
    return AsyncServiceInfo(SERVICE, f"any.{SERVICE}", 4100, properties=properties, parsed_addresses=["192.168.1.2"])


def test_a_node_is_found_only_by_its_own_private_swarm():
    for own in (OURS, THEIRS, PUBLIC):
        info = announcement(ALICE, ADDRESSES, own)
        for seeds in (OURS, THEIRS, PUBLIC):
            assert member_in(info, seeds) == ((ALICE, ADDRESSES) if seeds is own is not PUBLIC else None)


def test_a_record_reveals_neither_the_code_nor_the_secret():
    text = announcement(ALICE, ADDRESSES, OURS).text
    assert not any(part in text for part in (CODE.secret[:8], CODE.secret[:8].hex().encode(), CODE.encode()[:5].encode()))


def test_a_copied_swarm_id_or_proof_admits_nobody():
    copied = dict(announcement(ALICE, ADDRESSES, OURS).properties)
    assert member_in(announced(copied), OURS)
    assert member_in(announced(copied | {PEER: BOB.encode()}), OURS) is None
    assert member_in(announced({key: value for key, value in copied.items() if key not in (PROOF, SIGNATURES)}), OURS) is None


def test_the_longest_addresses_fit():
    longest = tuple(Address("2001:1db8" + ":ffff" * 6, 65535 - number) for number in range(9))
    assert member_in(announcement(ALICE, longest, OURS), OURS) == (ALICE, longest[:MAX_ADDRESSES])


def test_a_damaged_record_is_ignored_or_has_diallable_addresses():
    draw, properties = random.Random(0), dict(announcement(ALICE, ADDRESSES, OURS).properties)
    for _ in range(500):
        key = draw.choice(sorted(key for key, value in properties.items() if value))
        value = bytearray(properties[key])
        value[draw.randrange(len(value))] = draw.randrange(256)
        if member := member_in(announced(properties | {key: bytes(value[: draw.choice([0, 9, 255, 255])])}), OURS):
            assert member[0] == ALICE
            assert all(address.is_ip and address.port for address in member[1])
