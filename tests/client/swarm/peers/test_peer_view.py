"""`PeerView` combines a peer's description, its gossip record and the error of a failed probe."""

from dataclasses import replace

from dsd_client.swarm.peers.peer_view import PeerView, coverage
from dsd_client.swarm.peers.stage import Stage
from dsd_core.address import Address
from dsd_core.errors import PeerLost, ProtocolError, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import Capacity, Holding, MachineInfo, PeerRecord, PlacementInfo, Reachability, Role, State
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.waiting import describe_problem
from dsd_core.wire.v1 import stage_pb2

HERE = Address("127.0.0.1", 4100)
PEER = PeerId("peer")
SAID = stage_pb2.DescribeResponse(
    model="tiny", first_layer=1, end_layer=3, num_layers=4, dtype=stage_pb2.DATA_TYPE_FLOAT32, max_positions=512
)


def record(state: State = State.SERVING) -> PeerRecord:
    holding = Holding("tiny", "00", "float32", range(1, 3), 4, 32, 320, 512)
    return PeerRecord(PEER, b"", 1, 60, PROTOCOL_VERSION, (HERE,), Role.TARGET, state, holding, Capacity(100, 400, 0.03, 0.01))


def stage(record: PeerRecord | None = None) -> Stage:
    return Stage(HERE, PEER, None, SAID, 0.02, record)  # type: ignore[arg-type]  # nobody is called


def test_a_peer_without_a_record_has_no_speed_or_capacity() -> None:
    seen = PeerView.of(HERE, stage(), None)
    assert (seen.state, seen.layers, seen.dtype, seen.round_trip_seconds) == ("serving", (1, 3), "float32", 0.02)
    assert seen.tokens_per_second is seen.free_positions is seen.total_positions is None


def test_state_capacity_and_speed_come_from_the_record() -> None:
    seen = PeerView.of(HERE, stage(), record(State.DRAINING))
    assert (seen.state, seen.free_positions, seen.total_positions) == ("draining", 100, 400)
    assert seen.tokens_per_second == 25


def test_the_stages_own_timings_override_the_speed_in_its_record() -> None:
    assert PeerView.of(HERE, stage(), record()).frame_seconds == 0.04
    said = stage_pb2.DescribeResponse(dtype=SAID.dtype, pass_rows=[1, 4], pass_micros=[20_000, 110_000])
    seen = PeerView.of(HERE, Stage(HERE, PEER, None, said, 0.02), record())  # type: ignore[arg-type]
    assert (seen.frame_seconds, seen.tokens_per_second) == (0.02, 50)


def test_weights_are_named_by_their_quantisation() -> None:
    assert PeerView.of(HERE, stage(), None).weights == "float32"
    for answer in (stage(), PeerLost("it is gone")):
        assert PeerView.of(HERE, answer, record(), quantisation="Q8_0").weights == "Q8_0"


def test_reachability_and_relays_come_from_the_record() -> None:
    relayed = replace(record(), reachability=Reachability.RELAYED, relays=(Address("2001:db8::1", 4100),))
    for answer in (stage(), PeerLost("it is gone")):
        seen = PeerView.of(HERE, answer, relayed)
        assert (seen.reachability, seen.relays) == ("relayed", ("[2001:db8::1]:4100",))


def test_only_known_draft_heads_are_shown() -> None:
    for kind, shown in (("eagle3", "eagle3"), ("mtp", "mtp"), ("", None), ("\x1b[2J", None)):
        said = stage_pb2.DescribeResponse(dtype=SAID.dtype, head=stage_pb2.DraftHead(kind=kind))
        assert PeerView.of(HERE, Stage(HERE, PEER, None, said, 0.02), None).draft_head == shown


def test_a_failed_probe_maps_to_unreachable_refused_joining_or_suspected() -> None:
    lost = PeerLost("it is gone")
    assert PeerView.of(HERE, lost, None).state == "unreachable"
    assert PeerView.of(HERE, Refused("another model"), record()).state == "refused"
    assert PeerView.of(HERE, Refused("it still loads"), record(State.JOINING)).state == "joining"
    assert PeerView.of(HERE, ProtocolError("it makes no sense"), record()).state == "refused"
    for is_suspected, state in ((False, "unreachable"), (True, "suspected")):
        absent = PeerView.of(HERE, lost, record(), is_suspected=is_suspected)
        assert (absent.state, absent.layers, absent.problem) == (state, (1, 3), "it is gone")


def test_only_serving_peers_count_towards_coverage() -> None:
    serving, draining = (PeerView.of(HERE, stage(), record(state)) for state in (State.SERVING, State.DRAINING))
    assert coverage([serving, draining]) == [0, 1, 1, 0]
    assert coverage([draining]) == []


def test_the_machine_comes_from_the_record_and_progress_only_while_joining() -> None:
    machine = MachineInfo("desk", "RTX 4090", 20, loaded_bytes=1, bytes_to_load=4)
    serving = PeerView.of(HERE, stage(), replace(record(), machine=machine))
    assert (serving.name, serving.gpu, serving.memory_bytes, serving.bytes_to_load) == ("desk", "RTX 4090", 20, None)
    joining = PeerView.of(HERE, Refused("it still loads"), replace(record(State.JOINING), machine=machine))
    assert (joining.loaded_bytes, joining.bytes_to_load) == (1, 4)


def test_a_peers_own_problem_is_shown_only_for_a_known_code() -> None:
    for answer in (stage(), Refused("it still loads")):
        known = PeerView.of(HERE, answer, replace(record(), machine=MachineInfo(problem="copied_key")))
        assert (known.problem, known.problem_code) == (describe_problem("copied_key"), "copied_key")
    assert PeerView.of(HERE, stage(), replace(record(), machine=MachineInfo(problem="run this"))).problem is None


def test_a_restarted_peer_is_joining_before_its_new_record_arrives() -> None:
    loading = Refused("it still loads")
    loading.is_loading = True
    assert {PeerView.of(HERE, loading, old).state for old in (None, record(), record(State.DRAINING))} == {"joining"}


def test_a_draining_peer_is_not_shown_as_moving() -> None:
    moving = replace(record(), placement=PlacementInfo(next_span=range(2, 4)))
    assert PeerView.advertised(moving).next_layers == (2, 4)
    assert PeerView.advertised(replace(moving, state=State.DRAINING)).next_layers is None
