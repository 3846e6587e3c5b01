import random
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address

import pytest

from dsd_core.address import Address
from dsd_core.errors import ProtocolError
from dsd_core.network.punching.introduction import (
    INTRODUCTION_BYTES,
    REQUEST_PREFIX,
    WELCOME,
    Greeting,
    introduction_from_bytes,
    introduction_to_bytes,
    name_hash,
)
from dsd_core.network.relaying.forwarding import DIAL_BACK_PREFIX, TICKET_BYTES
from tests.scale import count

pytestmark = pytest.mark.scaled("core")


def test_the_format_is_frozen():
    assert introduction_to_bytes(Address("203.0.113.7", 40000)).hex() == "4453443200000000000000000000ffffcb0071079c40"
    assert name_hash("abc").hex() == "ba7816bf8f01cfea414140de5dae2223"
    assert (Greeting.TUNNEL.value, Greeting.HEARTBEAT.value, WELCOME) == (b"DSD3", b"DSD4", b"DSD5")
    assert len(REQUEST_PREFIX + name_hash("abc")) == len(DIAL_BACK_PREFIX) + TICKET_BYTES


def test_addresses_and_refusals_survive_the_round_trip():
    rng = random.Random(0)
    assert introduction_from_bytes(introduction_to_bytes(None)) is None
    for _ in range(count(300, 20_000)):
        ip = rng.choice([IPv4Address(rng.randbytes(4)), IPv6Address(rng.randbytes(16))])
        address = Address(str(ip), rng.randrange(1, 1 << 16))
        assert introduction_from_bytes(introduction_to_bytes(address)) == address


def test_any_bytes_give_a_typed_error_or_the_address_that_they_encode():
    rng, parsed = random.Random(1), 0
    for _ in range(count(1000, 100_000)):
        prefix = rng.choice([b"", REQUEST_PREFIX, REQUEST_PREFIX + bytes(10) + b"\xff\xff"])
        content = (prefix + rng.randbytes(40))[: rng.choice([INTRODUCTION_BYTES, rng.randrange(40)])]
        with suppress(ProtocolError):
            if address := introduction_from_bytes(content):
                parsed += 1
                assert introduction_to_bytes(address) == content
                assert not address.host.startswith("::ffff:")
    assert parsed > 100
