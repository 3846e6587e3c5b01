"""The gRPC service for gossip, peer discovery and reachability checks."""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

from dsd_core.address import Address
from dsd_core.errors import DsdError, ErrorText, OutOfCapacity, ProtocolError, Refused, UsageError
from dsd_core.membership.events import Sender
from dsd_core.membership.ids import HANDLE_BYTES, Handle, PeerId, peer_id_of
from dsd_core.membership.membership import MAX_RECORDS
from dsd_core.membership.record import Role, SignedRecord
from dsd_core.network.access.control import CREDENTIAL_KEY
from dsd_core.network.access.exchange import answer_exchange
from dsd_core.network.access.swarm_secret import PROOF_KEY
from dsd_core.network.relaying.origins import origin_of
from dsd_core.network.tls.certificates import caller, peer_id_at
from dsd_core.planning.partition.sample import MAX_WANTED, WHOLE_LIST, sample_halves, sample_pipelines
from dsd_core.planning.routes.nearby import MAX_LANDMARKS
from dsd_core.wire.gossip import request_from_wire, response_to_wire
from dsd_core.wire.records import MAX_LISTED_INCOMPATIBLE, MAX_LISTED_RELAYS, ROLE_TO_WIRE, signed_to_wire
from dsd_core.wire.v1 import peer_pb2, peer_pb2_grpc
from dsd_node.membership.audit_reports import AuditReports
from dsd_node.membership.gossip import Gossiper

Context: TypeAlias = Any
"""The gRPC servicer context, whose type parameters differ between methods."""

MAX_PORT = 65535
MAX_WAIT_SECONDS = 120
MAX_SAMPLED_ABSENT = 2
"""How many suspected and how many departed peers a sample lists. In a large swarm they explain no outage."""


class PeerService(peer_pb2_grpc.PeerServiceServicer):
    """Exposes the gossiper to other peers. The interceptor has already authenticated and admitted each caller."""

    def __init__(self, gossiper: Gossiper, check_weights: Callable[[], Awaitable[bool]] | None = None) -> None:
        """`check_weights` returns whether the node's weights are damaged. A relay has none."""
        self._check_weights = check_weights
        self._gossiper = gossiper
        self._dial_back = DialBack()
        self._audit_reports = AuditReports(gossiper.access)

    async def Exchange(self, request: peer_pb2.ExchangeRequest, context: Context) -> peer_pb2.ExchangeResponse:
        sender = Sender(caller(context), origin_of(context.peer()).quota_key)
        response = response_to_wire(await self._gossiper.answer(request_from_wire(request), sender))
        response.host = self._gossiper.access.host_key
        if self._gossiper.access.anchor:
            response.revocations_sequence = self._gossiper.access.revocations.sequence
        return response

    async def ExchangeRevocations(
        self, request: peer_pb2.ExchangeRevocationsRequest, context: Context
    ) -> peer_pb2.ExchangeRevocationsResponse:
        response = await answer_exchange(request, caller(context), self._gossiper.access)
        self._gossiper.expel_revoked()
        return response

    async def ReportAudit(self, request: peer_pb2.ReportAuditRequest, context: Context) -> peer_pb2.ReportAuditResponse:
        self._audit_reports.note(request, caller(context), dict(context.invocation_metadata() or ()), time.monotonic())
        return peer_pb2.ReportAuditResponse(is_damaged=self._check_weights is not None and await self._check_weights())

    async def Probe(self, request: peer_pb2.ProbeRequest, context: Context) -> peer_pb2.ProbeResponse:
        try:
            peer = peer_id_of(request.peer)
        except UsageError as error:
            raise ProtocolError(ErrorText.of(error)) from None
        return peer_pb2.ProbeResponse(alive=await self._gossiper.is_alive(peer))

    async def ListPeers(self, request: peer_pb2.ListPeersRequest, context: Context) -> peer_pb2.ListPeersResponse:
        alive, key, version = self._gossiper.records, caller(context), self._gossiper.list_version.number
        holders = [signed for signed in alive if _is_listed(signed, request)]
        listed, nearby = await asyncio.to_thread(_sample, holders, request, key) if len(holders) > WHOLE_LIST else (holders, [])
        suspected = [signed for signed in self._gossiper.suspected if _is_listed(signed, request)]
        gone = self._gossiper.last_records
        departed = [last for last in gone if last.signed.record.role is Role.RELAY or _is_listed(last.signed, request)]
        if request.limit and len(listed) < len(holders):
            suspected, departed = suspected[:MAX_SAMPLED_ABSENT], departed[:MAX_SAMPLED_ABSENT]
        incompatible = [signed for signed in alive if signed.record.is_incompatible][:MAX_LISTED_INCOMPATIBLE]
        relays = [signed for signed in alive if signed.record.role is Role.RELAY and not signed.record.is_incompatible]
        relays = sorted(relays, key=lambda each: (bool(each.record.relays), each.record.is_paused))[:MAX_LISTED_RELAYS]
        return peer_pb2.ListPeersResponse(
            records=[signed_to_wire(signed, 0.0) for signed in listed],
            nearby=[signed_to_wire(signed, 0.0) for signed in nearby],
            suspected=[signed_to_wire(signed, 0.0) for signed in suspected[:MAX_RECORDS]],
            relays=[signed_to_wire(signed, 0.0) for signed in (*relays, *incompatible)],
            departed=[signed_to_wire(last.signed, last.age_seconds) for last in departed],
            omitted=len(holders) - len(listed) - len(nearby),
            version=version,
            revocations_sequence=self._gossiper.access.revocations.sequence,
            host=self._gossiper.access.host_key,
        )

    async def AwaitChange(self, request: peer_pb2.AwaitChangeRequest, context: Context) -> peer_pb2.AwaitChangeResponse:
        seconds = min(request.seconds, MAX_WAIT_SECONDS)
        return peer_pb2.AwaitChangeResponse(version=await self._gossiper.list_version.wait_for_other(request.version, seconds))

    async def DialBack(self, request: peer_pb2.DialBackRequest, context: Context) -> peer_pb2.DialBackResponse:
        if request.port > MAX_PORT:
            raise ProtocolError(f"{request.port} is not a valid port")
        host = calling_host(context.peer())
        response = peer_pb2.DialBackResponse(host=host, unix_millis=int(time.time() * 1000))
        if proof := self._gossiper.membership_proof:  # A caller that was given only a join code and a host checks it.
            context.set_trailing_metadata(((PROOF_KEY, proof),))
        elif credential := self._gossiper.access.credential:
            context.set_trailing_metadata(((CREDENTIAL_KEY, credential),))
        if request.port:
            response.reason = await self._dial_back.reaches(caller(context), Address(host, request.port))
            response.reached = not response.reason
        return response


def _sample(
    holders: Sequence[SignedRecord], request: peer_pb2.ListPeersRequest, key: PeerId
) -> tuple[list[SignedRecord], list[SignedRecord]]:
    """Return the `records` and the `nearby` records of the response."""
    wanted, landmarks = _handles(request.wanted, MAX_WANTED), _handles(request.landmarks, MAX_LANDMARKS)
    limit = min(request.limit or MAX_RECORDS, MAX_RECORDS)
    records, signed = [each.record for each in holders], {each.record.peer: each for each in holders}
    if landmarks and limit <= WHOLE_LIST:  # Halving a longer list would be costly, and no client routes by one.
        drawn, nearby = sample_halves(records, limit, key, wanted, landmarks)
    else:
        drawn, nearby = sample_pipelines(records, limit, key, wanted)[:MAX_RECORDS], []
    return [signed[record.peer] for record in drawn], [signed[record.peer] for record in nearby]


def _handles(column: bytes, most: int) -> set[Handle]:
    cuts = range(0, len(column), HANDLE_BYTES)[:most]
    return {Handle(column[cut : cut + HANDLE_BYTES]) for cut in cuts}


def _is_listed(signed: SignedRecord, request: peer_pb2.ListPeersRequest) -> bool:
    record = signed.record
    if request.role and request.role != ROLE_TO_WIRE[record.role]:
        return False
    return record.role is not Role.RELAY and request.manifest_hash.hex() in ("", record.holding.manifest_hash)


DIAL_SECONDS = 3.0
"""The duration of a failed dial-back in seconds, which is shorter than the caller's own RPC timeout."""
PAUSE_SECONDS = 1.0
"""The minimum interval between dial-backs to one host, in seconds."""
MAX_CONCURRENT_DIALS = 64
"""The maximum number of concurrent dial-backs. Each relayed node repeats a failing one every minute."""
MAX_HOSTS = 1024
"""The maximum number of hosts tracked for rate limiting. The least recently dialled one is evicted."""


class DialBack:
    """Tests whether a caller is reachable by dialling it back, with a concurrency limit and a rate limit per host.

    It cannot serve as a port scanner. Only the caller's source host is dialled, and others may share even that one. So all
    failures have the same text and duration, whether the port is closed, filtered, or open without the caller's key.
    """

    def __init__(self) -> None:
        self._in_flight = 0
        self._dialled_at: OrderedDict[str, float] = OrderedDict()

    async def reaches(self, caller: PeerId, address: Address) -> str:
        """Return "" if `caller` is reachable at `address`, or else a fixed text. Raises OutOfCapacity when rate limited."""
        loop = asyncio.get_running_loop()
        self._check_rate_limit(address.host, loop.time())
        reply_at = loop.time() + DIAL_SECONDS
        self._in_flight += 1
        try:
            with suppress(DsdError):
                # The dial times out well before the reply, so that its cleanup does not show in the timing.
                if await peer_id_at(address, 0.9 * DIAL_SECONDS) == caller:
                    return ""
            await asyncio.sleep(reply_at - loop.time())
        finally:
            self._in_flight -= 1
        return "this node's key was not found at that port"

    def _check_rate_limit(self, host: str, now: float) -> None:
        wait = self._dialled_at.get(host, now - PAUSE_SECONDS) + PAUSE_SECONDS - now
        if wait > 0 or self._in_flight >= MAX_CONCURRENT_DIALS:
            raise OutOfCapacity("dial-backs are rate limited", "try again in a moment", retry_after=max(wait, 0.5))
        self._dialled_at[host] = now
        self._dialled_at.move_to_end(host)
        if len(self._dialled_at) > MAX_HOSTS:
            self._dialled_at.popitem(last=False)


def calling_host(peer: str) -> str:
    """Return the host of a gRPC peer string such as ipv4:127.0.0.1:4100 or ipv6:%5B::1%5D:4100.

    Raises ProtocolError if it is not a TCP address, and Refused for a relayed call, whose source only the relay knows.
    """
    origin = origin_of(peer)
    if origin.relay:
        raise Refused("a relayed call has no address to dial back", "ask a directly reachable peer")
    return origin.host
