"""Seeded property tests of the ClientHello parser, which reads bytes from anyone."""

import random
import ssl
import string
from contextlib import suppress

import pytest

from dsd_core.errors import ProtocolError
from dsd_node.relay.client_hello import MAX_HELLO_BYTES, MAX_RECORDS, server_name
from tests.scale import count

pytestmark = pytest.mark.scaled("core")

SEEDS = range(count(300, 4_000, 20_000))


def openssl_hello(name):
    context, outgoing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.check_hostname = False
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name).do_handshake()
    return outgoing.read()


def vector(content, length_bytes):
    return len(content).to_bytes(length_bytes) + content


def records(message, cuts=()):
    edges = [0, *sorted(cuts), len(message)]
    return b"".join(b"\x16\x03\x01" + vector(message[start:end], 2) for start, end in zip(edges, edges[1:], strict=False))  # noqa: RUF007


def random_hello(rng):
    """Return a server name and a ClientHello that has it among other extensions, split into random records."""
    name = "".join(rng.choices(string.ascii_letters + string.digits + ".-", k=rng.randint(1, 253)))
    decoy = b"\0\0" + vector(vector(b"\0" + vector(b"decoy", 2), 2), 2)
    contents = (rng.choice([decoy, rng.randbytes(rng.randrange(400))]) for _ in range(rng.randrange(10)))
    extensions = [rng.randrange(1, 1 << 16).to_bytes(2) + vector(content, 2) for content in contents]
    extensions.insert(rng.randint(0, len(extensions)), b"\0\0" + vector(vector(b"\0" + vector(name.encode(), 2), 2), 2))
    body = rng.randbytes(34) + vector(rng.randbytes(rng.randrange(33)), 1) + vector(rng.randbytes(2 * rng.randint(1, 40)), 2)
    message = b"\x01" + vector(body + vector(b"\0", 1) + vector(b"".join(extensions), 2), 3)
    population = range(1, rng.choice([MAX_RECORDS, len(message)]))  # Often within the message's own header.
    return name.lower(), records(message, rng.sample(population, rng.randrange(MAX_RECORDS)))


@pytest.mark.parametrize(("name", "expected"), [("ABC.peer.dsd", "abc.peer.dsd"), (None, "")])
def test_the_server_name_is_read_from_an_openssl_hello(name, expected):
    assert server_name(openssl_hello(name)) == expected


def test_the_name_is_found_exactly_when_the_hello_is_complete():
    for seed in SEEDS:
        rng = random.Random(seed)
        name, hello = random_hello(rng)
        assert server_name(hello) == server_name(hello + rng.randbytes(50)) == name, seed
        for length in (*range(12), *rng.sample(range(len(hello)), 10), len(hello) - 1):
            assert server_name(hello[:length]) is None, seed


def test_a_damaged_hello_gives_a_name_a_wait_or_a_protocol_error():
    outcomes = set()
    for seed in SEEDS:
        rng = random.Random(seed)
        damaged = bytearray(random_hello(rng)[1])
        for _ in range(8):
            at = rng.randrange(min(len(damaged), rng.choice([150, MAX_HELLO_BYTES])))
            damaged[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
            try:
                name = server_name(bytes(damaged))
            except ProtocolError:
                outcomes.add(ProtocolError)
            else:
                assert name is None or name.isascii(), seed
                outcomes.add(type(name))
    assert outcomes == {str, type(None), ProtocolError}


def test_a_hello_that_never_ends_is_refused_within_a_bounded_size():
    for seed in SEEDS:
        rng = random.Random(seed)
        message = b"\x01\xff\xff\xff" + rng.randbytes(2 * MAX_HELLO_BYTES)
        endless = records(message, rng.choices(range(rng.choice([50, len(message)])), k=rng.randrange(30)))
        with pytest.raises(ProtocolError):
            server_name(endless[: MAX_HELLO_BYTES + 5 * MAX_RECORDS])


@pytest.mark.parametrize("received", [b"G", b"PRI * HTTP", b"SSH-2.0", b"\x16\x02", b"\x17\x03\x03", records(b"\x02\0\0\0")])
def test_other_protocols_are_refused_at_once(received):
    with pytest.raises(ProtocolError, match="does not begin with"):
        server_name(received)
