"""Two stages and a client, each behind a router of its own, with 25 ms between any two homes."""

import json
import math
import re
import subprocess
import time
from dataclasses import dataclass

import pytest

from dsd_core.network.punching.history import FIRST_RETRY_SECONDS
from dsd_node.uplink.striped_link import CONNECTIONS
from testbed.emulation.internet import Nat
from tests.faults.nat.programs import MODEL, Program, wait_until

LONG_PROMPT = [5 + index % 300 for index in range(2000)]
HIDDEN_STATE_BYTES = len(LONG_PROMPT) * 256 * 4
MAX_GOSSIP_BYTES = 300_000
"""A bound on what the relays of an idle swarm send in 5 s."""
TOKENS = 100


@pytest.fixture
def internet(distant_internet):
    return distant_internet


@dataclass
class Pipeline:
    relays: list[Program]
    first: Program
    last: Program
    client: Program

    def relayed_shares(self):
        """Prefill a long prompt, and return the bytes that each relay sent for it, relative to the hidden states.

        Gossip goes on meanwhile, for however long the prefill takes, so the bytes of an idle relay are taken off.
        """
        idle, idle_seconds = self._relayed_while_idle()
        results = []
        sent, seconds = self._relayed_during(lambda: results.append(self.client.complete(2, LONG_PROMPT)))
        assert results[0]["reroutes"] == 0
        print(f"for {HIDDEN_STATE_BYTES} bytes of states, the relays sent {sent} in {seconds:.1f} s; idle, {idle} in 5 s")
        return [(busy - quiet * seconds / idle_seconds) / HIDDEN_STATE_BYTES for busy, quiet in zip(sent, idle, strict=True)]

    def _relayed_while_idle(self):
        """Measure gossip alone. An idle stage also measures its link once, with megabytes of padding."""
        for _ in range(6):
            sent, seconds = self._relayed_during(lambda: time.sleep(5))
            if sum(sent) < MAX_GOSSIP_BYTES:
                return sent, seconds
        raise AssertionError(f"idle relays keep sending {sent} bytes in 5 s")

    def _relayed_during(self, work):
        began_at, before = time.monotonic(), [relay.host.traffic.sent_bytes for relay in self.relays]
        work()
        sent = [relay.host.traffic.sent_bytes - earlier for relay, earlier in zip(self.relays, before, strict=True)]
        return sent, time.monotonic() - began_at

    def punch(self):
        """Send short requests until the first stage has a direct path to the last."""
        wait_until(lambda: self.client.complete(2) and connections(self.first, self.last))

    def status(self, programs, *options):
        return programs.run(self.client.host, "dsd_client", "status", "--join", self.relays[0].ready["join"], *options).stdout


def start_pipeline(internet, programs, last_nat=Nat.PORT_PRESERVING, relays=1, relay_options=()):
    started = [programs.relay(internet.host(), *relay_options)]
    token = started[0].ready["join"]
    started += [programs.relay(internet.host(), *relay_options, "--join", token) for _ in range(relays - 1)]
    assert started[-1].ready
    join = ("--join", token, *MODEL, "--no-port-mapping", "--activations", "fp32")
    first = programs.node(internet.host(nat=Nat.PORT_PRESERVING), *join, "--layers", "0:4")
    last = programs.node(internet.host(nat=last_nat), *join, "--layers", "4:8")
    assert first.ready["reachability"] == last.ready["reachability"] == "relayed"
    return Pipeline(started, first, last, programs.client(internet.host(nat=Nat.PORT_PRESERVING), token))


def run(program, *command):
    return subprocess.run(program.host.command(*command), capture_output=True, text=True, check=True).stdout


def connections(source, target):
    """Return the bytes sent on each TCP connection from one program's host to the router of another's."""
    listed = run(source, "ss", "-Htni", "state", "established", "dst", target.host.public_ip)
    return [int(nbytes) for nbytes in re.findall(r"bytes_acked:(\d+)", listed)]


def filter_output(source, target, rule):
    chain = f"chain output {{ type filter hook output priority filter; ip daddr {target.host.public_ip} {rule}; }}"
    run(source, "nft", f"table inet faults {{ set attempts {{ type inet_service; flags dynamic; }}; {chain}; }}")


def test_the_relay_carries_next_to_none_of_the_hidden_states(internet, programs):
    pipeline = start_pipeline(internet, programs)
    pipeline.client.complete(2)
    pipeline.client.complete(2)
    assert pipeline.relayed_shares()[0] < 0.03
    direct = connections(pipeline.first, pipeline.last)
    print(f"bytes on each direct connection: {direct}")
    assert sum(direct) > HIDDEN_STATE_BYTES
    assert len(direct) == CONNECTIONS + 1, "each parallel connection has its own hole, and so has the heartbeat"
    assert connections(pipeline.client, pipeline.first)
    assert connections(pipeline.client, pipeline.last)

    wait_until(lambda: re.search(r"\n +to .*: direct\n", pipeline.status(programs)))
    assert "saturated" not in pipeline.status(programs)

    expected = pipeline.client.complete(TOKENS)["tokens"]
    pipeline.client.begin(TOKENS)
    pipeline.relays[0].end()
    result = pipeline.client.finish()
    assert (result["tokens"], result["reroutes"]) == (expected, 0), "a direct path needs its relay no more"


def test_an_answer_survives_a_broken_direct_path_which_then_returns(internet, programs):
    pipeline = start_pipeline(internet, programs)
    pipeline.punch()
    expected = pipeline.client.complete(TOKENS)["tokens"]
    pipeline.client.begin(TOKENS)
    filter_output(pipeline.first, pipeline.last, "drop")
    result = pipeline.client.finish()
    print(f"{result['reroutes']} reroutes, longest stall {result['stall']:.1f} s")
    assert result["tokens"] == expected
    assert result["reroutes"], "the fault hit nothing"
    assert result["stall"] < 20, "gRPC alone would notice after 40 s"

    run(pipeline.first, "nft", "delete table inet faults")
    print(f"direct again after {wait_until(lambda: pipeline.relayed_shares()[0] < 0.03):.0f} s")


@pytest.mark.wall_time  # A relay saturates only if the first stage computes faster than the relay forwards.
def test_behind_a_symmetric_nat_traffic_spreads_over_the_relays_and_status_names_them(internet, programs):
    pipeline = start_pipeline(internet, programs, Nat.SYMMETRIC, relays=2, relay_options=("--relay-bandwidth", "0.7"))
    wait_until(lambda: pipeline.status(programs).count("forwards to 2 nodes") == 2)
    filter_output(pipeline.first, pipeline.last, "add @attempts { tcp sport }")
    began_at = time.monotonic()
    pipeline.client.complete(2)
    shares = pipeline.relayed_shares()
    assert sum(shares) > 1
    assert min(shares) > 0.25

    wait_until(lambda: pipeline.status(programs).count("is saturated") == 2)  # Gossip has to spread the relays' records.
    table = pipeline.status(programs)
    print(table)
    assert [relay["megabits"] for relay in json.loads(pipeline.status(programs, "--json"))["saturated_relays"]] == [0.7, 0.7]
    assert re.search(r"\n +to .*: relayed\n", table)
    for relay in pipeline.relays:
        advice = f"relay {relay.ready['address']} is saturated at 0.7 Mbit/s; raise its --relay-bandwidth"
        assert advice in " ".join(table.split())

    requests = 0
    while time.monotonic() - began_at < 35 or requests < 10:
        requests += bool(pipeline.client.complete(2))
    ports = run(pipeline.first, "nft", "list set inet faults attempts").partition("elements")[2]
    attempts = len(re.findall(r"\d+", ports))
    seconds = time.monotonic() - began_at
    print(f"{attempts} attempts to punch for {requests} short requests, in {seconds:.0f} s")
    assert 1 <= attempts <= 1 + math.log2(1 + seconds / FIRST_RETRY_SECONDS)


def test_a_relays_limit_spares_the_stage_on_its_own_machine(internet, programs):
    host, options = internet.host(), (*MODEL, "--no-port-mapping", "--activations", "fp32")
    first = programs.node(host, "--listen", "0.0.0.0:4100", "--relay-bandwidth", "0.5", *options, "--layers", "0:4")
    token = first.ready["join"]
    last = programs.node(internet.host(nat=Nat.SYMMETRIC), "--join", token, *options, "--layers", "4:8")
    assert last.ready["reachability"] == "relayed"
    client = programs.client(internet.host(), token)
    assert client.complete(2, LONG_PROMPT)["reroutes"] == 0
    status = programs.run(client.host, "dsd_client", "status", "--join", token, "--json")
    assert json.loads(status.stdout)["saturated_relays"] == [], "at that limit, the hidden states would take half a minute"
