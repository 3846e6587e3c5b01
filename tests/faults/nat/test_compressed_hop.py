"""A quantised model in two closed homes with slow uplinks, started and used by the manual's commands."""

import json
import re
from dataclasses import replace

import pytest

from testbed.emulation.internet import HOME_UPLINK, Internet, Nat, unavailable
from tests.faults.nat.programs import wait_until

SLOW_UPLINK = replace(HOME_UPLINK, mbit=1)
"""A toy's rows are narrow, so only a very slow link is its bottleneck."""
STORY = "Tom has 3 apples and Mia has 4. " * 50
"""A new client asks for cached prefixes from 512 tokens on."""


@pytest.fixture
def internet():
    if reason := unavailable():
        pytest.skip(reason)
    with Internet(SLOW_UPLINK) as internet:
        yield internet


@pytest.mark.wall_time  # The format depends on the speed that the nodes measure at their start.
def test_compression_works_with_the_prefix_cache_and_audits_and_yields_to_deterministic(internet, programs):
    server = internet.host()
    join = ("--join", programs.relay(server, "--announce", f"{server.ip}:4100", "--private").ready["join"])
    alice, bob, you = (internet.host(nat=Nat.PORT_PRESERVING) for _ in range(3))
    model = ("--model", "dsd-embedded:Q8_0", "--no-port-mapping")
    nodes = [programs.node(alice, *join, *model, "--layers", "0:4"), programs.node(bob, *join, *model, "--layers", "4:8")]
    assert [node.ready["reachability"] for node in nodes] == ["relayed"] * 2

    def client(command, *options):
        done = programs.run(you, "dsd_client", command, *join, *options, user="you")
        assert done.returncode == 0, done.stderr
        return done

    def generate(prompt, *options):
        return json.loads(client("generate", "--json", "--max-new-tokens", "12", *options, prompt).stdout)

    wait_until(lambda: "uplink" in client("status").stdout)  # The format follows the measured bandwidth.
    first = generate(STORY)
    second = generate(STORY + first["text"] + " How many?")
    print(first["stats"], second["stats"])
    assert first["stats"]["activations"] == second["stats"]["activations"] == ["rot8"]
    assert second["stats"]["cached_tokens"] > 0.8 * first["stats"]["prompt_tokens"]
    table = client("status").stdout
    print(table)
    assert "rot8" in table
    assert re.search(r"\n +to .*: direct\n", table)

    nodes.append(programs.node(bob, *join, *model, "--layers", "4:8", "--listen", "0.0.0.0:4101", "--deterministic"))
    wait_until(lambda: nodes[2].ready["address"] in client("status").stdout)
    audited = client("generate", "--audit", "1", "--max-new-tokens", "48", "Tom has 3 apples and")
    print(audited.stderr)
    assert "disagree" not in audited.stderr
    nodes[1].end()
    exact = generate(STORY)["stats"]
    assert (exact["activations"], exact["cached_tokens"]) == (["fp32"], 0)
    assert not any("Traceback" in node.log for node in nodes)
