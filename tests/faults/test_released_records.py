"""Releases reject a whole gossip reply over one unusual record, so today's records must never be unusual to them."""

import subprocess
import sys
from dataclasses import replace

import pytest

from dsd_core.address import Address
from dsd_core.membership.events import ForwardedRecord, Gossip
from dsd_core.membership.record import NO_HOLDING, Capacity, MachineInfo, PlacementInfo, Reachability, Role
from dsd_core.network.access.signed_record import require_signature
from dsd_core.network.identity import Identity
from dsd_core.wire import VERSIONS
from dsd_core.wire.gossip import response_from_wire, response_to_wire
from dsd_core.wire.records import MAX_ADDRESSES, MAX_RELAYS
from dsd_core.wire.v1 import peer_pb2
from tests.conftest import eventually
from tests.core.membership.conftest import HOLDING, signed_by
from tests.core.membership.nodes import GossipNode
from tests.releases import environment
from tests.stored_formats.test_version_1 import OVERRIDES_LIST

pytestmark = [pytest.mark.faults("releases"), pytest.mark.rotating]

DECODE = """
import sys
from dsd_core.errors import ProtocolError
from dsd_core.wire.gossip import response_from_wire
from dsd_core.wire.v1 import peer_pb2
try:
    print(len(response_from_wire(peer_pb2.ExchangeResponse.FromString(sys.stdin.buffer.read())).records))
except ProtocolError:
    print("rejected")
"""
FORWARD = """
import sys
from dsd_core.wire.gossip import response_from_wire, response_to_wire
from dsd_core.wire.v1 import peer_pb2
gossip = response_from_wire(peer_pb2.ExchangeResponse.FromString(sys.stdin.buffer.read()))
sys.stdout.buffer.write(response_to_wire(gossip).SerializeToString())
"""


def decoded_by(release, **changes):
    """Return how many records a release takes from a reply with an ordinary record and a changed one, or "rejected"."""
    records = signed_by(Identity.ephemeral()), signed_by(Identity.ephemeral(), **changes)
    return output_of(release, DECODE, records).decode().strip()


def output_of(release, program, records):
    reply = response_to_wire(Gossip(records=tuple(ForwardedRecord(signed, 0.0) for signed in records)))
    done = subprocess.run(
        [sys.executable, "-s", "-c", program],
        cwd=release,
        env=environment(release),
        input=reply.SerializeToString(),
        capture_output=True,
        check=True,
    )
    return done.stdout


def addresses(count):
    return tuple(Address("127.0.0.1", 4100 + number) for number in range(count))


def test_a_release_accepts_a_record_with_every_new_field(released):
    found = decoded_by(
        released,
        protocol_versions=VERSIONS.ends,
        addresses=addresses(MAX_ADDRESSES),
        holding=replace(HOLDING, activations="int8", fingerprint="cd" * 32, drafter="some/drafter"),
        reachability=Reachability.RELAYED,
        relays=addresses(MAX_RELAYS),
        relay_round_trip=0.02,
    )
    assert found == "2"


async def test_a_release_accepts_the_records_of_nodes_with_a_ninth_and_later_protocols(released, monkeypatch):
    records = []
    for newest in (9, 10, 1000):
        monkeypatch.setattr("dsd_node.membership.gossip.VERSIONS", replace(VERSIONS, newest=newest))
        node = await GossipNode.start()
        await eventually(lambda node=node: node.knows)
        records += node.membership.gossiper.records
        await node.kill()
    forwarded = response_from_wire(peer_pb2.ExchangeResponse.FromString(output_of(released, FORWARD, records))).records
    assert [max(each.signed.record.protocol_versions) for each in forwarded] == [9, 10, 1000]


def test_a_release_forwards_the_machine_and_placement_fields_intact(released):
    signed = signed_by(
        Identity.ephemeral(),
        holding=replace(HOLDING, num_layers=128),
        machine=MachineInfo("🙂" * 40, "🙂" * 40, 2**64 - 1, 2**63, 2**64 - 1, "stale_token"),
        placement=PlacementInfo(0.25, 0.5, bytes(range(128)), range(5, 9), True, True, 2**64 - 1, 2**64 - 1),
    )
    [forwarded] = response_from_wire(peer_pb2.ExchangeResponse.FromString(output_of(released, FORWARD, [signed]))).records
    require_signature(forwarded.signed)
    assert forwarded.signed == signed


@pytest.mark.parametrize(("released", "taken"), [("4dd0394", "1"), ("a4d195b", "1"), ("4ee3588", "2")], indirect=["released"])
def test_a_release_skips_the_record_of_a_relay_unless_it_knows_relays(released, taken):
    assert decoded_by(released, role=Role.RELAY, holding=NO_HOLDING, capacity=Capacity(0, 0)) == taken


def test_a_release_rejects_records_beyond_its_limits(released):
    assert decoded_by(released, addresses=addresses(4)) == "rejected"
    assert decoded_by(released, addresses=("relay/peer",)) == "rejected"
    assert decoded_by(released, holding=replace(HOLDING, span=range(0))) == "rejected"
    assert decoded_by(released, protocol_versions=tuple(range(1, 10))) == "rejected"


@pytest.mark.parametrize("released", ["0d49802"], indirect=True)
def test_a_release_that_shares_weights_finds_the_model_in_a_hash_list_with_overrides(released):
    program = "import sys; from dsd_core.sharing.hash_list import *; print(decode_list(sys.stdin.buffer.read())[0].role)"
    command, listed = [sys.executable, "-s", "-c", program], OVERRIDES_LIST.read_bytes()
    done = subprocess.run(command, cwd=released, env=environment(released), input=listed, capture_output=True, check=True)
    assert done.stdout.split() == [b"model"]
