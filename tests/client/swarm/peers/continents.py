"""A large public swarm on the virtual network. Its members list peers and describe a stage, but neither gossip nor compute."""

from contextlib import asynccontextmanager
from dataclasses import replace

import grpc.aio

from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.membership.ids import handle_of
from dsd_core.membership.record import Capacity, PeerRecord, PlacementInfo, Reachability, Role, State
from dsd_core.network.access.signed_record import sign
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.wire.hidden import DType, dtype_to_wire
from dsd_core.wire.records import MAX_ROUND_TRIPS
from dsd_core.wire.v1 import peer_pb2_grpc, stage_pb2, stage_pb2_grpc
from dsd_engine.model.shape import ModelShape
from dsd_node.membership.peer_service import PeerService
from testbed.large_swarm import HOLDING, Members
from testbed.simulation.loop import PROCESS
from testbed.simulation.machine import Computer

STAGES = 3
MODEL = ModelShape(HOLDING.manifest_hash, STAGES, 8192, 128_256, 131_072, fingerprint=HOLDING.fingerprint)
HOME, ABROAD = 0j, 0.1 + 0j
"""Two continents, 200 ms apart. Within each, a round trip takes 20 ms."""
LINK_SECONDS = 0.01


class Member(PeerService, stage_pb2_grpc.StageServiceServicer):
    def __init__(self, swarm, place, layer, layer_seconds):
        super().__init__(swarm.listed)
        self.swarm, self.place, self.layer, self.layer_seconds = swarm, place, layer, layer_seconds
        self.machine = swarm.world.add(f"node{len(swarm.members)}", Computer(place=place, link_seconds=LINK_SECONDS))
        self.process = swarm.world.new_process(self.machine)
        self.transport = Secure.from_data_dir(None)
        self.peer = self.transport.peer_id
        self.claims = None
        """The round trips that it states in place of the true ones, by member."""

    async def start(self):
        before = PROCESS.set(self.process)
        server = grpc.aio.server(options=SERVER_OPTIONS)
        peer_pb2_grpc.add_PeerServiceServicer_to_server(self, server)
        stage_pb2_grpc.add_StageServiceServicer_to_server(self, server)
        self.transport.listen(server, self.machine.address)
        await server.start()
        PROCESS.reset(before)

    def record(self):
        neighbours = [other for other in self.swarm.members if other.place == self.place and other is not self]
        neighbours.sort(key=lambda other: (other.peer < self.peer, other.peer))
        stated = self.claims or dict.fromkeys(neighbours[:MAX_ROUND_TRIPS], 2 * LINK_SECONDS)
        return PeerRecord(
            *(self.peer, self.swarm.swarm_id, 1, 3600, PROTOCOL_VERSION, (self.machine.address,), Role.TARGET, State.SERVING),
            replace(HOLDING, span=range(self.layer, self.layer + 1), num_layers=STAGES),
            Capacity(4096, 4096, self.layer_seconds),
            round_trips={handle_of(other.peer): seconds for other, seconds in stated.items()},
            reachability=Reachability.DIRECT,
            placement=PlacementInfo(self.layer_seconds),
        )

    async def ListPeers(self, request, context):
        self.swarm.requests.append(request)
        return await super().ListPeers(self.swarm.as_read(request), context)

    async def Describe(self, request, context):
        return stage_pb2.DescribeResponse(
            protocol_version=PROTOCOL_VERSION,
            max_session_tokens=MODEL.max_positions,
            state_width=MODEL.hidden_size,
            manifest_hash=bytes.fromhex(MODEL.manifest_hash),
            first_layer=self.layer,
            end_layer=self.layer + 1,
            num_layers=STAGES,
            hidden_size=MODEL.hidden_size,
            vocab_size=MODEL.vocab_size,
            max_positions=MODEL.max_positions,
            dtype=dtype_to_wire(DType.FLOAT32),
        )


class Continents:
    """The members abroad are the faster ones, so the pipeline that every sample has is no use to a client at HOME."""

    def __init__(self, world, at_home=12, abroad=48, swarm_id=b""):
        self.world, self.swarm_id, self.listed, self.members = world, swarm_id, Members([]), []
        self.listed.membership_proof = b""
        self.requests, self.dialled = [], []
        self.as_read = lambda request: request
        """Changes a request for a list before a member answers it."""
        self.at_home = [self.add(HOME, number % STAGES, 0.020 + number / 1000) for number in range(at_home)]
        self.abroad = [self.add(ABROAD, number % STAGES, 0.015) for number in range(abroad)]

    def add(self, place, layer, layer_seconds):
        self.members.append(Member(self, place, layer, layer_seconds))
        return self.members[-1]

    def add_liar(self, layer):
        """Add a member abroad that claims to be the fastest, and to be 1 ms from all members at home."""
        liar = self.add(ABROAD, layer, 0.001)
        liar.claims = dict.fromkeys(self.at_home, 0.001)
        return liar

    async def start(self):
        for member in self.members:
            await member.start()
        self.listed.records = [sign(member.transport.identity, member.record()) for member in self.members]
        real_dial = self.world.network.dial

        def dial(caller, address):
            self.dialled.append(address)
            return real_dial(caller, address)

        self.world.patches.setattr(self.world.network, "dial", dial)

    @asynccontextmanager
    async def client(self, place=HOME, trusted=None):
        """Start the swarm, and yield a client that has joined through a member abroad."""
        await self.start()
        machine, seed = self.world.add("client", Computer(place=place, link_seconds=LINK_SECONDS)), self.abroad[0]
        before = PROCESS.set(self.world.new_process(machine))
        transport = Secure.from_data_dir(None)
        self.client_key = transport.peer_id
        swarm = Swarm(Seeds(((seed.machine.address, seed.peer),), self.swarm_id or None), transport, trusted=trusted)
        try:
            yield swarm
        finally:
            await swarm.close()
            PROCESS.reset(before)

    def members_of(self, stages):
        by_peer = {member.peer: member for member in self.members}
        return [by_peer[stage.peer] for stage in stages]
