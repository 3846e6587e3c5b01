"""Machines in one process that share weights over TLS on loopback, with a list of records in place of gossip."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import grpc.aio
import pytest
from huggingface_hub import constants

from dsd_core.address import Address
from dsd_core.membership.orders import PUBLIC_PROOF, Order, OrderedModel
from dsd_core.membership.record import NO_HOLDING, Capacity, PeerRecord, Role, State
from dsd_core.network.access.founder import create_swarm, sign_order
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.identity import Identity
from dsd_core.network.seeds import Seeds
from dsd_core.network.tls.known_peers import KnownPeers
from dsd_core.network.transport import Secure
from dsd_core.planning.needs import SwarmModel
from dsd_core.release import PROTOCOL_VERSION
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.loader.find import find_model
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.node_config import NodeConfig
from dsd_node.rpc.interceptor import Admission
from dsd_node.rpc.late_services import LateServices
from dsd_node.sharing.weight_sharing import WeightSharing

NAME = r"D:\models\small.gguf"
"""The model's name in the swarm: a path that exists only on the founder's machine."""


class Tap(grpc.aio.ServerInterceptor):
    """Counts the bytes that a machine sends, after `tamper(reply)` has had its turn."""

    def __init__(self):
        self.sent = 0
        self.tamper = None

    async def intercept_service(self, continuation, details):
        handler = await continuation(details)

        async def call(request, context):
            reply = await handler.unary_unary(request, context)
            if self.tamper and reply.content:
                await self.tamper(reply)
            self.sent += len(reply.content)
            return reply

        return grpc.unary_unary_rpc_method_handler(call, handler.request_deserializer, handler.response_serializer)


class Machine:
    def __init__(self, swarm, home, identity, options):
        self.swarm, self.home = swarm, home
        self.transport = Secure(identity, KnownPeers(None), swarm.secret)
        self.model, self.is_busy, self.tap = None, False, Tap()
        config = NodeConfig(None, None, Address("127.0.0.1", 0), **{"data_dir": home / "node", "draft_head": "off", **options})
        self.sharing = WeightSharing(config, self.transport, Seeds(secret=swarm.secret), swarm.records, lambda: self.is_busy)
        services = LateServices()
        self.sharing.add_to(services)
        admission = Admission(self.transport, Quotas(Limits()), BannedPeers(None))
        self.server = grpc.aio.server(options=SERVER_OPTIONS, interceptors=[self.tap, admission], handlers=[services])
        self.address = Address("127.0.0.1", self.transport.listen(self.server, config.listen))

    def record(self):
        shape = self.model.shape if self.model else NO_HOLDING
        holding = replace(NO_HOLDING, manifest_hash=shape.manifest_hash, fingerprint=shape.fingerprint)
        fields = self.transport.peer_id, b"", 1, 60, PROTOCOL_VERSION, (self.address,), Role.TARGET, State.SERVING
        return PeerRecord(*fields, holding, Capacity(0, 0), sharing=self.sharing.info(holding), order=self.swarm.order)

    async def run(self, work, *arguments):
        """Run blocking work with this machine's cache directory."""
        self.swarm.patch.setattr(constants, "HF_HOME", str(self.home))
        return await asyncio.to_thread(work, *arguments)

    async def open(self, name):
        self.model = await self.run(find_model, str(name))
        return await self.offer()

    async def offer(self):
        self.swarm.patch.setattr(constants, "HF_HOME", str(self.home))
        return await self.sharing.root_of(self.model)

    async def follow(self):
        self.model = await self.run(self.sharing.find_served, self.swarm.wanted)
        return self.model

    async def span(self, layers, progress=None):
        """Return the content of the span file of `layers`, which is downloaded if necessary."""
        return await self.run(span_content, self.model, layers, progress)


def runtime_of(model):
    return GgufRuntime(Device("cpu", "", CPU, 0, 0, 0), model.shape, model.weights, model.cutter)


def span_content(model, layers, progress=None):
    file, lease = runtime_of(model).span_file(layers, progress)
    lease.close()
    return file.path.read_bytes()


class SharingSwarm:
    def __init__(self, folder, patch, cleanup, *, is_private):
        self.folder, self.patch, self._cleanup = folder, patch, cleanup
        self._identity = Identity.ephemeral()
        code, proof = create_swarm(self._identity.peer_id, None)
        self._proof = proof if is_private else PUBLIC_PROOF
        self.secret = code.secret if is_private else None
        self.machines, self.order, self.wanted = [], b"", None
        self._count = 0

    def records(self):
        return [machine.record() for machine in self.machines]

    async def add(self, home=None, identity=None, **options):
        self._count += 1
        machine = Machine(self, home or self.folder / f"machine{self._count}", identity or Identity.ephemeral(), options)
        await machine.server.start()
        self._cleanup.push_async_callback(machine.server.stop, None)
        await self._cleanup.enter_async_context(machine.sharing.running())
        self.machines.append(machine)
        return machine

    async def found(self, path, name=NAME, **options):
        """Add the founder, which opens `path` and orders it under `name`."""
        founder = await self.add(identity=self._identity, **options)
        root, shape = await founder.open(path), founder.model.shape
        self.wanted = SwarmModel(shape.manifest_hash, (name,), "float32", shape.fingerprint)
        ordered = OrderedModel(name, shape.manifest_hash, shape.fingerprint, weights_root=root)
        self.order = sign_order(self._identity, Order(self._identity.peer_id, self._proof, 1, ordered))
        return founder

    async def join(self, **options):
        machine = await self.add(**options)
        await machine.follow()
        return machine

    async def remove(self, machine):
        self.machines.remove(machine)
        await machine.server.stop(None)


@asynccontextmanager
async def sharing_swarm(folder, *, is_private=True):
    """A swarm whose machines give up after one round of their sources, and always see the latest records."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dsd_engine.weights.sharing.fetcher.PATIENCE_SECONDS", 0.0)
        patch.setattr("dsd_engine.weights.sharing.fetcher.RECORDS_SECONDS", 0.0)
        patch.setattr("dsd_engine.weights.sharing.source.MAX_LAN_ROUND_TRIP", 60.0)
        async with AsyncExitStack() as cleanup:
            yield SharingSwarm(folder, patch, cleanup, is_private=is_private)
