"""Fixtures and building blocks for home networks, made of the namespaces of tests/faults/nat."""

import json
import secrets
from contextlib import closing

import pytest

from tests.faults.nat.network import internet_or_skip
from tests.faults.nat.programs import MODEL, Programs
from tests.releases import QUESTION

FIRST_HALF = (*MODEL, "--layers", "0:4")
SECOND_HALF = ("--layers", "4:8")
EVERYWHERE = ("--listen", "0.0.0.0:4100")


@pytest.fixture(name="internet")
def internet_fixture(tmp_path):
    with closing(internet_or_skip(tmp_path)) as internet:
        yield internet


@pytest.fixture(name="programs")
def programs_fixture(internet, tmp_path):
    with closing(Programs(tmp_path)) as programs:
        yield programs


class Link:
    """A switch without a router."""

    def __init__(self, internet):
        self._internet = internet
        self._switch = internet.namespace()
        self._switch.configure("link add lan type bridge mcast_snooping 0", "link set lan up")

    def host(self, address):
        return self.plug(self._internet.namespace(), "eth0", address)

    def plug(self, host, interface, address):
        port = f"p{secrets.token_hex(4)}"
        host.configure(
            f"link add {interface} type veth peer name {port} netns {self._switch.namespace}",
            f"address add {address} dev {interface} {'nodad' if ':' in address else ''}",
            f"link set {interface} up",
        )
        self._switch.configure(f"link set {port} master lan up")
        return host


def block_multicast(host):
    host.filter("udp dport 5353 drop")


def generate(programs, host, *options, user=None):
    """Run `dsd-client generate`, and return its token ids and the addresses of its stages."""
    arguments = ("generate", *options, "--json-lines", "--max-new-tokens", "8", QUESTION)
    done = programs.run(host, "dsd_client", *arguments, user=user)
    assert done.returncode == 0, done.stderr
    chunks = [chunk for chunk in map(json.loads, done.stdout.splitlines()) if "route" in chunk]
    tokens = [token for chunk in chunks for token in chunk["token_ids"]]
    assert len(tokens) == 8
    return tokens, chunks[-1]["route"]
