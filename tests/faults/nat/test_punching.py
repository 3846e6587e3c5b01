"""Two stages and a client, each behind a router of its own, with 25 ms between any two homes."""

import subprocess
from dataclasses import dataclass

import pytest

from benchmarks.emulation.internet import Internet, Nat, Uplink, unavailable
from tests.faults.nat.programs import MODEL, Program, wait_until

LONG_PROMPT = [5 + index % 300 for index in range(1000)]


@pytest.fixture
def internet():
    if reason := unavailable():
        pytest.skip(reason)
    with Internet(Uplink(delay_ms=25, jitter_ms=2)) as internet:
        yield internet


@dataclass
class Pipeline:
    relay: Program
    first: Program
    last: Program
    client: Program

    def relayed_share(self):
        """Prefill a long prompt, and return the bytes that the relay sent relative to those of the first stage."""
        hosts = self.relay.host, self.first.host
        before = [host.traffic.sent_bytes for host in hosts]
        assert self.client.complete(2, LONG_PROMPT)["reroutes"] == 0
        relayed, sent = (host.traffic.sent_bytes - earlier for host, earlier in zip(hosts, before, strict=True))
        print(f"the first stage sent {sent} bytes, and the relay {relayed}")
        assert sent > 100 * len(LONG_PROMPT)
        return relayed / sent


def start_pipeline(internet, programs, last_nat=Nat.PORT_PRESERVING):
    relay = programs.relay(internet.host())
    join = ("--join", relay.ready["join"], *MODEL, "--no-port-mapping", "--activations", "fp32")
    first = programs.node(internet.host(nat=Nat.PORT_PRESERVING), *join, "--layers", "0:4")
    last = programs.node(internet.host(nat=last_nat), *join, "--layers", "4:8")
    assert first.ready["reachability"] == last.ready["reachability"] == "relayed"
    return Pipeline(relay, first, last, programs.client(internet.host(nat=Nat.PORT_PRESERVING), relay.ready["join"]))


def connections(source, target):
    """Count the established TCP connections from one program's host to the public address of another's."""
    command = source.host.command("ss", "-Htn", "state", "established", "dst", target.host.public_ip)
    return len(subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines())


def test_the_relay_carries_next_to_none_of_the_hidden_states(internet, programs):
    pipeline = start_pipeline(internet, programs)
    pipeline.client.complete(2)
    wait_until(lambda: connections(pipeline.first, pipeline.last) >= 2)
    assert pipeline.relayed_share() < 0.05
