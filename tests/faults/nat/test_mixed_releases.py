"""Each earlier release in one swarm with `dsd-node relay` and relayed nodes."""

import json
import time

import pytest

from tests.faults.nat.programs import MODEL, ROOT
from tests.releases import QUESTION

PUBLIC = ("--listen", "0.0.0.0:4100")


def generate(programs, host, join, source=ROOT):
    arguments = ("generate", "--join", join, *MODEL, "--json-lines", "--max-new-tokens", "24", QUESTION)
    done = programs.run(host, "dsd_client", *arguments, source=source)
    chunks = [chunk for chunk in map(json.loads, done.stdout.splitlines()) if "route" in chunk]
    return done, [token for chunk in chunks for token in chunk["token_ids"]], {tuple(chunk["route"]) for chunk in chunks}


@pytest.mark.parametrize("released", ["4ee3588"], indirect=True)
def test_relayed_stages_of_a_release_and_of_today_form_a_pipeline(internet, programs, released):
    token, you = programs.relay(internet.public_host()).ready["join"], internet.public_host()
    join = ("--join", token, *MODEL)
    first = programs.node(internet.home(symmetric=True).host(), *join, "--layers", "0:4", source=released)
    last = programs.node(internet.home(symmetric=True).host(), *join, "--layers", "4:8")
    assert first.ready["reachability"] == last.ready["reachability"] == "relayed"
    done, expected, routes = generate(programs, you, token)
    assert routes == {(first.ready["address"], last.ready["address"])}, done.stderr
    done, tokens, _ = generate(programs, you, token, released)
    assert tokens == expected, done.stderr


@pytest.mark.rotating
@pytest.mark.parametrize("released", ["4dd0394", "a4d195b"], indirect=True)
def test_an_old_stage_may_follow_a_relayed_one_but_never_precedes_it(internet, programs, released):
    token, you = programs.relay(internet.public_host()).ready["join"], internet.public_host()
    join, home = ("--join", token, *MODEL), internet.home(symmetric=True)
    old_first = programs.node(internet.public_host(), *join, *PUBLIC, "--layers", "0:4", source=released)
    new_last = programs.node(home.host(), *join, "--layers", "4:8")
    assert old_first.ready
    assert new_last.ready["reachability"] == "relayed"
    refused, _, _ = generate(programs, you, token)
    assert "too old to reach the next stage by a relay" in refused.stderr

    new_first = programs.node(home.host(), *join, "--layers", "0:4")
    assert new_first.ready
    done, expected, routes = generate(programs, you, token)
    assert routes == {(new_first.ready["address"], new_last.ready["address"])}, done.stderr

    old_last = programs.node(internet.public_host(), *join, *PUBLIC, "--layers", "4:8", source=released)
    assert old_last.ready
    time.sleep(20)  # Long enough for the old peers to suspect the relayed ones, which they cannot dial.
    done, tokens, routes = generate(programs, you, token, released)
    assert (tokens, routes) == (expected, {(old_first.ready["address"], old_last.ready["address"])}), done.stderr
    for node in (new_first, new_last):
        assert "out of the swarm" not in node.log

    old_first.end()
    new_last.end()
    done, tokens, routes = generate(programs, you, token)
    assert (tokens, routes) == (expected, {(new_first.ready["address"], old_last.ready["address"])}), done.stderr
