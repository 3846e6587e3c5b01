"""A pipeline of three relayed nodes in two homes, and a client in a third."""

import re
import time
from dataclasses import dataclass

from tests.faults.nat.programs import MODEL, Program, wait_until

TOKENS = 250
MAX_STALL_SECONDS = 30
"""Half of the client's timeout."""


@dataclass
class Swarm:
    relays: list[Program]
    nodes: list[Program]
    client: Program

    def relay_in_use(self):
        """Return the relay that forwards the most bytes while a request runs."""
        before = [forwarded_bytes(relay) for relay in self.relays]
        time.sleep(0.2)
        return max(zip(self.relays, before, strict=True), key=lambda each: forwarded_bytes(each[0]) - each[1])[0]

    def is_registered(self):
        return all(metric(relay, "dsd_node_relay_nodes") == len(self.nodes) for relay in self.relays)


def metric(relay, name):
    page = relay.host.run("bash", "-c", r"exec 3<>/dev/tcp/127.0.0.1/9100; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3")
    return float(re.search(rf"(?m)^{name} (\S+)", page)[1])


def forwarded_bytes(relay):
    return metric(relay, "dsd_node_relay_bytes_total")


def start_swarm(internet, programs, relays=2, patience=60, *, symmetric=True):
    """Start a pipeline whose every hop crosses a NAT. No layer has a replica, so only the paths can fail over.

    No hole can be punched through `symmetric` NATs, so all traffic stays on the relays.
    """
    homes = internet.home(symmetric=symmetric), internet.home(symmetric=symmetric)
    started = [programs.relay(internet.public_host(), "--metrics", "127.0.0.1:9100")]
    join = ("--join", started[0].ready["join"])
    started += [programs.relay(internet.public_host(), "--metrics", "127.0.0.1:9100", *join) for _ in range(relays - 1)]
    assert started[-1].ready
    spans = zip((homes[0], homes[1], homes[0]), ("0:3", "3:5", "5:8"), strict=True)
    nodes = [programs.node(home.host(), *join, *MODEL, "--layers", layers) for home, layers in spans]
    assert [node.ready["reachability"] for node in nodes] == ["relayed"] * 3
    swarm = Swarm(started, nodes, programs.client(internet.home().host(), join[1], patience))
    wait_until(swarm.is_registered)
    return swarm


def assert_survives(swarm, fault):
    """Inject `fault` during a completion, which must then equal an undisturbed one."""
    expected = swarm.client.complete(TOKENS)["tokens"]
    swarm.client.begin(TOKENS)
    fault()
    result = swarm.client.finish()
    print(f"{result['reroutes']} reroutes, longest stall {result['stall']:.1f} s")
    assert result["tokens"] == expected
    assert result["reroutes"], "the fault hit nothing"
    return result
