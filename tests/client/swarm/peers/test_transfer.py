"""A pipeline's activation format, and the use of measured bandwidth by routing, deadlines and the controller."""

from dataclasses import replace
from ipaddress import IPv4Interface

import pytest

from dsd_client.swarm.peers.pipeline_choice import links_of
from dsd_client.swarm.peers.pipeline_costs import pipeline_costs
from dsd_client.swarm.peers.transfer import activations_of, coarsest_possible, hop_formats, image_format
from dsd_client.swarm.session.lane_link import PrefixCaching, caller_tag
from dsd_client.swarm.session.prefix_lookup import is_worth_asking
from dsd_core.address import Address
from dsd_core.membership.ids import handle_of, public_bytes_of
from dsd_core.membership.links import Adapter, Link, LinkKind
from dsd_core.membership.record import Reachability
from dsd_core.network.identity import Identity
from dsd_core.planning.routes.routing import fastest_pipeline
from dsd_core.speculation.audit import tolerance_nats
from dsd_core.speculation.round_clock import MAX_TRANSFER_SECONDS, RoundClock
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.plan import best_blocking
from dsd_core.wire.activations import Activations, activations_to_wire
from dsd_core.wire.v1 import stage_pb2
from testbed.emulation.cpu_world import curve
from tests.client.swarm.peers.test_routes import record, stage

TEN_MBITS = 1_250_000


def wide_stage(layers, activations="fp32", uplink=None):
    """Return a stage of width 4,096. `uplink` maps the following stages to bytes per second."""
    identity = Identity.ephemeral()
    found = replace(stage(layers, record(identity)), peer=identity.peer_id, round_trip=0.02)
    found.description.MergeFrom(
        stage_pb2.DescribeResponse(
            hidden_size=4096,
            state_width=4096,
            dtype=stage_pb2.DATA_TYPE_FLOAT32,
            activations=activations_to_wire(Activations(activations)),
            downstream_peers=[public_bytes_of(other.peer) for other in uplink or {}],
            downstream_bandwidths=(uplink or {}).values(),
        )
    )
    return found


def costs_at(bandwidth, activations="fp32"):
    last = wide_stage(range(2, 4), activations)
    return pipeline_costs([wide_stage(range(2), activations, {last: bandwidth}), last], drafts_locally=False)


@pytest.mark.parametrize(
    ("formats", "agreed"),
    [(["rot8", "rot8"], "rot8"), (["rot8", "bf16"], "bf16"), (["rot8", "fp32"], "fp32"), (["rot8"], "fp32")],
)
def test_a_pipeline_uses_the_most_precise_format_of_its_stages(formats, agreed):
    assert activations_of([wide_stage(range(index, index + 1), each) for index, each in enumerate(formats)]) == agreed


def test_the_transfer_time_follows_bandwidth_and_format():
    assert costs_at(TEN_MBITS).transfer_seconds(1000) == pytest.approx(13.1, abs=0.05)
    assert costs_at(TEN_MBITS, "rot8").transfer_seconds(1000) == pytest.approx(3.38, abs=0.01)
    assert costs_at(100 * TEN_MBITS).transfer_seconds(1000) == 0


def test_routing_avoids_a_slow_uplink_although_it_is_nearer():
    last = wide_stage(range(2, 4))
    slow = wide_stage(range(2), uplink={last: TEN_MBITS})
    fast = replace(wide_stage(range(2), uplink={last: 20 * TEN_MBITS}), round_trip=0.05)
    stages = [slow, fast, last]
    offers, links = {each: each.offer for each in stages}, links_of(stages)
    assert fastest_pipeline(offers, 4, links) == (fast, last)
    assert fastest_pipeline(offers, 4, replace(links, row_seconds={})) == (slow, last)


@pytest.mark.parametrize(("bandwidth", "extra"), [(TEN_MBITS, 26.2), (1, MAX_TRANSFER_SECONDS)], ids=["slow", "false"])
def test_a_deadline_allows_a_bounded_time_for_transfer(bandwidth, extra):
    clock = RoundClock(5.0, row_seconds=costs_at(bandwidth).transfer_seconds(1))
    clock.allow_transfer(1000)
    clock.wait(0.0)
    assert clock.deadline == pytest.approx(5.0 + extra, abs=0.05)


def test_the_controller_drafts_less_on_a_slow_link():
    lengths = []
    for bandwidth in (100 * TEN_MBITS, TEN_MBITS // 5):
        estimates = Estimates()
        estimates.assume(replace(costs_at(bandwidth), stages=(curve(5, 5, 5, 6, 7),) * 2, network_seconds=0.1))
        lengths.append(best_blocking(estimates.measurements()).lookahead)
    assert lengths[1] <= 1 < 3 <= lengths[0]


@pytest.mark.parametrize(("finer", "coarser"), [("fp32", "bf16"), ("bf16", "rot8"), ("rot8", "rot6"), ("rot5", "rot4")])
def test_one_link_with_a_coarser_format_widens_the_audit_tolerance(finer, coarser):
    def tolerance(*activations):
        return tolerance_nats(["float32"], SamplingParams(), activations)

    assert tolerance(finer, finer) < tolerance(finer, coarser) == tolerance(coarser, coarser)


def following(count, round_trip=0.05, host="203.0.113.1", between=None):
    """Return stages with Q4 weights that have measured no bandwidth. `between` is the RTT that they advertise, if any."""
    stages = [wide_stage(range(index, index + 1)) for index in range(count)]
    round_trips = {} if between is None else {handle_of(each.peer): between for each in stages}
    for each in stages:
        each.description.MergeFrom(stage_pb2.DescribeResponse(follows_link=True, weight_bits=4))
    return [
        replace(each, address=Address(host, port), round_trip=round_trip, record=replace(each.record, round_trips=round_trips))
        for port, each in enumerate(stages, start=1)
    ]


@pytest.mark.parametrize(
    ("swarm", "expected"),
    [
        ({}, "rot4"),
        ({"round_trip": 0.001, "between": 0.05}, "rot4"),
        ({"between": 0.001}, "fp32"),
        ({"round_trip": 0.002}, "fp32"),
        ({"host": "127.0.0.1", "between": 0.05}, "fp32"),
    ],
    ids=["homes", "homes by their own RTT", "a distant LAN", "this LAN", "one busy machine"],
)
def test_the_first_request_gets_its_format_from_the_round_trip(swarm, expected):
    assert hop_formats(following(2, **swarm)) == (expected,)


def housed(round_trip, *, share_a_lan=False, hosts=("192.168.1.2", "192.168.1.3"), **fields):
    """Return two stages whose LANs have the same subnet, as those of most homes do."""
    stages = following(2, between=round_trip)
    housed_stages = []
    for number, (each, other, host) in enumerate(zip(stages, reversed(stages), hosts, strict=True), start=2):
        peers = (other.record.handle,) if share_a_lan else ()
        adapter = Adapter(IPv4Interface(f"192.168.1.{number}/24"), Link(LinkKind.WIFI), 4100, peers)
        said = replace(each.record, adapters=(adapter,), addresses=(Address(host, 4100),), **fields)
        housed_stages.append(replace(each, record=said))
    return housed_stages


RELAYED = {"reachability": Reachability.RELAYED, "relays": (Address("203.0.113.9", 5100),)}


@pytest.mark.parametrize(
    ("round_trip", "swarm", "is_lan"),
    [
        (0.03, {"share_a_lan": True}, True),
        (0.007, {"share_a_lan": True, **RELAYED}, True),
        (0.0005, RELAYED, True),
        (0.007, {"reachability": Reachability.MAPPED, "hosts": ["203.0.113.1"] * 2}, True),
        (0.007, {"reachability": Reachability.MAPPED, "hosts": ["203.0.113.1", "203.0.113.2"]}, False),
        (0.007, RELAYED, False),
    ],
    ids=["busy Wi-Fi", "one closed home", "one closed machine", "one open home", "open homes", "closed homes"],
)
@pytest.mark.parametrize("is_measured", [False, True])
def test_the_network_between_two_stages_outweighs_their_round_trip(round_trip, swarm, is_lan, is_measured):
    first, last = housed(round_trip, **swarm)
    if is_measured:
        first.description.downstream_peers.append(public_bytes_of(last.peer))
        first.description.downstream_bandwidths.append(10 * TEN_MBITS)
    distant = "rot8" if is_measured else "rot4"  # Unmeasured, it counts as 20 Mbit/s.
    assert hop_formats([first, last]) == ("fp32" if is_lan else distant,)


def test_more_slow_hops_raise_the_floor_and_fast_ones_do_not():
    stages = following(4)
    assert hop_formats(stages) == ("rot5",) * 3
    stages[1].description.downstream_peers.append(public_bytes_of(stages[2].peer))
    stages[1].description.downstream_bandwidths.append(100 * TEN_MBITS)
    assert hop_formats(stages) == ("rot4", "fp32", "rot4")


def test_a_stage_cannot_lower_the_floor_of_the_others():
    stages = following(2)
    stages[0].description.weight_bits = 8
    assert hop_formats(stages) == ("rot8",)


def test_audits_allow_for_a_prefix_that_was_cached_while_the_link_was_slow():
    stages = following(2, between=0.001)
    assert (hop_formats(stages), coarsest_possible(stages), coarsest_possible(stages[:1])) == (("fp32",), "rot4", "fp32")


def last_tag(stages):
    return caller_tag(PrefixCaching(lambda _: b"caller"), stages, len(stages) - 1)


def test_unquantised_weights_in_fp32_keep_strict_audits_and_their_own_prefixes_until_a_hop_is_compressed():
    lan, homes, mixed = following(2, between=0.001), following(2), following(2, between=0.001)
    for each in (*lan, *homes, *mixed):
        each.description.weight_bits = 16
    mixed[0].description.compute_dtype = stage_pb2.DATA_TYPE_BFLOAT16
    assert [coarsest_possible(stages) for stages in (lan, homes, mixed)] == ["fp32", "rot8", "rot8"]
    assert last_tag(lan) not in (last_tag(homes), last_tag(mixed))


def test_a_prefix_that_an_earlier_stage_computed_in_16_bits_is_not_continued_in_fp32():
    stages = [wide_stage(range(2)), wide_stage(range(2, 4))]
    in_fp32 = last_tag(stages)
    stages[0].description.compute_dtype = stage_pb2.DATA_TYPE_BFLOAT16
    assert last_tag(stages) != in_fp32


def test_image_embeddings_are_coded_only_for_a_distant_first_stage():
    assert [image_format(following(2, round_trip)) for round_trip in (0.05, 0.001)] == ["rot8", "fp32"]


@pytest.mark.parametrize(("bandwidth", "is_asked"), [(TEN_MBITS, True), (100 * TEN_MBITS, False)])
def test_a_short_prompt_is_looked_up_in_the_caches_if_its_transfer_would_be_slow(bandwidth, is_asked):
    last = wide_stage(range(2, 4))
    stages = [wide_stage(range(2), uplink={last: bandwidth}), last]
    for each in stages:
        each.description.max_session_tokens = 4096
    assert is_worth_asking(stages, 300) is is_asked
