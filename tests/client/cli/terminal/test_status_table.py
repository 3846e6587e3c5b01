"""The status table fits 80 columns, has units, and never truncates an address or a peer id."""

from dataclasses import replace

import pytest

from dsd_client.cli.commands.status import MAX_TABLE_WIDTH
from dsd_client.cli.terminal import status_summary
from dsd_client.cli.terminal.status_table import render
from dsd_client.swarm.peers.peer_view import PeerView, Survey
from dsd_core.errors import NoPeers
from dsd_core.membership.links import Link, LinkKind
from dsd_core.membership.names import clean_name

IPV6 = "[2001:db8:85a3:1234:5678:8a2e:1370:7334]:65535"
FIRST = PeerView(
    "203.0.113.7:4100",
    "serving",
    peer_id="a" * 52,
    layers=(0, 15),
    round_trip_seconds=0.0213,
    frame_seconds=0.0102,
    free_positions=7000,
    total_positions=8192,
    in_route=True,
    weights="Q8_0",
    reachability="mapped",
    activations="fp32",
)
LAST = replace(
    FIRST,
    address=IPV6,
    peer_id="b" * 52,
    layers=(15, 30),
    frame_seconds=1.25,
    free_positions=131_072,
    total_positions=1_048_576,
    reachability="relayed",
    relays=("198.51.100.1:4100",),
    draft_head="eagle3",
)


def table(*peers, model="smollm2", problem=None, relays=None, missing=0):
    lines = render(model, 30, Survey(peers, problem, relays or {}, missing), [], MAX_TABLE_WIDTH)
    assert max(line.cell_len for line in lines) <= 80
    return [line.plain for line in lines]


def test_the_table_shows_work_the_bottleneck_and_the_spans_without_a_replica():
    desk = replace(FIRST, name="desk", sessions=2, waiting=3, served_requests=1200, computed_tokens=480_000, lacks_replica=True)
    laptop = replace(LAST, name="laptop", sessions=0, served_requests=1, computed_tokens=90, bottleneck="compute")
    stray = replace(FIRST, layers=(3, 9), in_route=False, is_spare=True, is_unconnected=True)
    lines = [line.strip() for line in table(desk, laptop, stray)]
    assert {"2 sessions, 3 waiting; served 1,200 requests, 480k tokens", "idle; served 1 request, 90 tokens"} <= set(lines)
    assert {"bottleneck: laptop (layers 15:30, compute)", "no replica: desk (layers 0:15)"} <= set(lines)
    assert "port mapping, Q8_0 weights, in no pipeline" in lines


def test_the_table_shows_the_hours_and_bytes_of_a_node_that_has_served_for_an_hour():
    desk = replace(FIRST, served_requests=45, computed_tokens=900, served_seconds=45_000, sent_bytes=20 << 20)
    assert "served 45 requests, 900 tokens in 12 hours, 20 MiB sent" in [line.strip() for line in table(desk, LAST)]


def test_a_machine_shows_what_lies_where_and_its_link():
    desk = replace(FIRST, layout="0:15 on RTX 3060 (9.1 GiB)", links={LAST.peer_id: Link(LinkKind.THUNDERBOLT, 20_000)})
    lines = table(desk, replace(LAST, name="laptop"))
    assert lines[2:4] == ["        0:15 on RTX 3060 (9.1 GiB)", "        to laptop: Thunderbolt, 20 Gbit/s"]


def test_the_table_shows_paths_through_nats_and_names_a_saturated_relay():
    relay = "198.51.100.1:4100"
    peers = replace(FIRST, name="desk", nat_paths={LAST.peer_id: "relayed"}), replace(LAST, name="laptop")
    found = Survey(peers, None, {relay: 1}, saturated_relays={relay: 20.0})
    text = " ".join(line.plain for line in render("smollm2", 30, found, [], MAX_TABLE_WIDTH))
    assert " to laptop: relayed " in text
    assert f"relay {relay} is saturated at 20 Mbit/s; raise its --relay-bandwidth" in text


def test_the_table_lists_peers_relays_coverage_and_the_pipeline():
    assert table(FIRST, LAST, relays={"198.51.100.1:4100": 1}) == [
        "layers  address               state            RTT  per token    free KV tokens",
        "0:15    203.0.113.7:4100      serving      21.3 ms    10.2 ms      7000 of 8192",
        "        port mapping, Q8_0 weights",
        f"        id {'a' * 52}",
        f"15:30   {IPV6}",
        "                              serving      21.3 ms      1.2 s      131k of 1.0M",
        "        relayed via 198.51.100.1:4100, Q8_0 weights, eagle3 draft head",
        f"        id {'b' * 52}",
        "",
        "relay 198.51.100.1:4100: forwards to 1 node",
        "all 30 layers of smollm2 are covered",
        f"pipeline: 203.0.113.7:4100 -> {IPV6}",
        "#bbbbbb",
    ]


@pytest.mark.parametrize(
    ("reachability", "shown"),
    [("direct", "direct, "), ("mapped", "port mapping, "), ("untested", "reachability untested, "), ("", "")],
)
def test_reachability_is_shown_in_words(reachability, shown):
    assert table(replace(FIRST, reachability=reachability))[2].strip() == f"{shown}Q8_0 weights"


def test_a_slow_uplink_is_shown_with_its_activation_format():
    slow = replace(FIRST, activations="rot8", uplink_bytes_per_second=1_250_000)
    assert table(slow)[2].endswith("rot8 activations, 10.0 Mbit/s uplink")


@pytest.mark.parametrize("model", ["organisation/" + "Long-Model-Name-" * 12, "模型" * 60])
def test_long_values_wrap_and_lose_nothing(model):
    host = "node." * 30 + "example.org:4100"
    huge = replace(LAST, address=host, layers=(1000, 2000), free_positions=2**64, total_positions=2**64, relays=(IPV6, IPV6))
    lines = table(FIRST, LAST, huge, model=model)
    assert sum(line.count(IPV6) for line in lines) == 4
    joined = "".join(line.strip() for line in lines)
    assert model in joined
    assert host in joined


def test_a_peers_error_stays_text():
    gone = PeerView("203.0.113.9:4100", "unreachable", problem="\x1b[2J[bold]gone[/bold] :smile:")
    assert table(gone, problem=NoPeers("none"))[1:] == [
        "?       203.0.113.9:4100      unreachable        -          -                 -",
        "        [2J[bold]gone[/bold] :smile:",
    ]


def test_machines_appear_by_name_with_gpu_and_memory():
    desk = replace(FIRST, name="desk", gpu="RTX 4090", memory_bytes=20 << 30)
    lines = table(desk, replace(FIRST, memory_bytes=512 << 20))
    assert (lines[2], lines[6]) == ("        desk: RTX 4090, 20.0 GiB", "        CPU, 512 MiB")
    assert lines[-1] == "pipeline: desk -> 203.0.113.7:4100"


def test_loading_progress_and_missing_memory_are_shown():
    loading = replace(FIRST, state="joining", loaded_bytes=1 << 30, bytes_to_load=4 << 30)
    lines = table(loading, problem=NoPeers("none"), missing=13 << 29)
    assert lines[2] == "        loading: 25% of 4.0 GiB"
    assert lines[-1] == "6.5 GiB of memory is missing; add a machine that can spare that much"


@pytest.mark.parametrize("name", ["[red]desk[/] :smile:", "\x1b]0;x\x07\x9b2J", "a\nb\rc\u202ed", "模型" * 900], ids=range(4))
def test_a_hostile_name_stays_text_within_the_table(name):
    shown = clean_name(name)
    lines = table(replace(FIRST, name=shown, gpu=shown, memory_bytes=2**64 - 1))
    assert all(line.isprintable() for line in lines)
    assert "".join(lines).replace(" ", "").count(shown.replace(" ", "")) == 3


def test_a_loopback_node_is_not_called_untested():
    assert table(replace(FIRST, address="127.0.0.1:4100", reachability="untested"))[2].strip() == "Q8_0 weights"


def test_unnamed_nodes_with_one_private_address_are_told_apart():
    homes = [replace(peer, address="192.168.1.2:4100", relays=LAST.relays) for peer in (FIRST, LAST)]
    verdict, _, _, *rows = (line.plain for line in status_summary.render("smollm2", Survey(homes, None), []))
    assert verdict == "ready: smollm2 runs on 192.168.1.2:4100 #aaaaaa -> 192.168.1.2:4100 #bbbbbb"
    assert [row.split("  ")[0] for row in rows] == ["192.168.1.2:4100 #aaaaaa", "192.168.1.2:4100 #bbbbbb"]
