"""Links this stage's worker to those of its neighbours on a private swarm's LAN. Nothing ever waits for a link.

A node that lacks a link, or knows a faster path for it, calls `LinkWorkers` with a fresh certificate. The other has its worker
listen, and answers with the port and its own certificate. If both call at once, the call of the lower peer id goes first. A new
link replaces the old one at both ends.
"""

import asyncio
import ipaddress
import logging
import math
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any

from dsd_core.address import Address, link_port
from dsd_core.errors import AddressInUse, DsdError, NoPeers, ProtocolError, Refused, StorageFull, TimedOut
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.network.links.interfaces import source_of_route_to
from dsd_core.network.links.paths import Paths, PunchedAddress, RelayAddress
from dsd_core.network.links.scopes import is_on_lan
from dsd_core.network.relaying.origins import ConnectionOrigin
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.network.tls.leaf import MAX_CERTIFICATE_BYTES
from dsd_core.network.tls.link_keys import LinkKey, new_link_key
from dsd_core.network.transport import Transport
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.worker_link import LinkingWorker, LinkKeys
from dsd_node.stage.late_tally import LateTally

log = logging.getLogger(__name__)

ATTEMPT_SECONDS = 30.0
"""The deadline of an attempt. A worker's first link waits for the end of a pass, and the other node's call may go first."""
MIN_RETRY_SECONDS, MAX_RETRY_SECONDS = 1.0, 60.0
"""The pause after a failure, which doubles with each further one. A new request ends it."""
CHECK_SECONDS = 1.0
"""The interval at which the links of revoked, banned and departed peers are dropped."""
SLOWER = "answers are slower without a link between the machines' workers"


@dataclass(slots=True)
class _Neighbour:
    link: int | None = None
    host: str = ""
    """The neighbour's IP address on that link."""
    calling: asyncio.Task[None] | None = None
    listening: asyncio.Task[None] | None = None
    retry_at: float = -math.inf
    retry_seconds: float = 0.0
    failure: str = ""
    """Why the latest call has failed, if no link has been made since."""
    problem: str = ""
    """The reason why no link can be made until somebody acts, if there is one."""

    def end_pause(self) -> None:
        self.retry_at = -math.inf
        self.retry_seconds = 0.0


class WorkerLinks:
    """The links of one span. Its owner must close it before `channels`."""

    def __init__(self, worker: LinkingWorker | None, channels: SharedChannels, transport: Transport) -> None:
        self._worker = worker
        self._channels = channels
        self._networks = transport.links
        self._own_id = transport.peer_id
        self._port = 0
        self._is_member: Callable[[PeerId], bool] = lambda _: False
        self._neighbours: dict[PeerId, _Neighbour] = {}
        """The neighbours are only members, so that clients cannot fill it."""
        self._numbers = count(1)
        self._port_in_use = asyncio.Lock()
        """One listener at a time, so that each gets the port that a firewall has been opened for."""
        self._tasks, self._watching = TaskSet(), TaskSet()
        self.latest_answer = LateTally()

    def enable(self, port: int, is_member: Callable[[PeerId], bool]) -> None:
        """Allow links. `port` is the node's own, and `is_member` says whether a peer is a node of its private swarm now."""
        self._port, self._is_member = port, is_member

    @property
    def problem(self) -> str:
        """One line on a link that cannot be made until somebody acts, or ""."""
        return next((each.problem for each in self._neighbours.values() if each.problem), "")

    def report(self) -> stage_pb2.LateInputsReport:
        """Describe the links, and their use in the latest answer. A stage of a public swarm reveals nothing of its requests."""
        if self._worker is None:
            return stage_pb2.LateInputsReport(lacks_worker=True)
        if not self._is_member(self._own_id):
            return stage_pb2.LateInputsReport(is_public=True)
        report = self.latest_answer.to_wire()
        for peer, neighbour in self._neighbours.items():
            report.links.add(peer=public_bytes_of(peer), is_up=self.link_to(peer) is not None, failure=neighbour.failure)
        return report

    def link_to(self, peer: PeerId) -> int | None:
        """Return the number by which the worker knows its link to a peer's worker, or None while there is none."""
        neighbour = self._neighbours.get(peer)
        if neighbour is None or neighbour.link is None or self._worker is None:
            return None
        return neighbour.link if self._worker.is_up(neighbour.link) else None

    def want(self, paths: Paths, peer: PeerId) -> None:
        """Begin to link to a peer in the background, unless that is done, under way, impossible, or has just failed.

        Without `paths`, those in the peer's record are used.
        """
        if self.link_to(peer) is not None or (neighbour := self._neighbour(peer)) is None:
            return
        if asyncio.get_running_loop().time() >= neighbour.retry_at:
            self._begin_call(paths, peer, neighbour)

    def review(self, paths: Paths, peer: PeerId) -> None:
        """Do as `want` for a new request, but despite earlier failures. Probe a link, and move it to a faster path."""
        if self._worker is None or (neighbour := self._neighbour(peer)) is None:
            return
        neighbour.end_pause()
        link = self.link_to(peer)
        if link is not None:
            self._worker.probe(link)
        if link is None or self._networks.faster_hosts(peer, neighbour.host):
            self._begin_call(paths, peer, neighbour)

    def report_broken(self, peer: PeerId, link: int) -> None:
        """Drop a link that has not delivered, so that the next `want` makes another."""
        if (neighbour := self._neighbours.get(peer)) and neighbour.link == link:
            self._replace(neighbour, None)

    def release(self, wait: int) -> None:
        if self._worker is not None:
            self._worker.release(wait)

    async def close(self) -> None:
        for neighbour in self._neighbours.values():
            self._replace(neighbour, None)
        self._worker = None
        self._neighbours.clear()
        await cancel_all([*self._tasks, *self._watching])

    # -- the calling node ----------------------------------------------------------------------------------------------

    def _begin_call(self, paths: Paths, peer: PeerId, neighbour: _Neighbour) -> None:
        if self._worker is None or _is_running(neighbour.calling):
            return
        if paths := paths or self._networks.paths_to(peer):
            neighbour.calling = self._tasks.start(self._attempt(self._worker, paths, peer, neighbour))

    async def _attempt(self, worker: LinkingWorker, paths: Paths, peer: PeerId, neighbour: _Neighbour) -> None:
        try:
            async with asyncio.timeout(ATTEMPT_SECONDS):
                await self._call(worker, paths, peer, neighbour)
        except (DsdError, TimeoutError) as error:
            neighbour.retry_seconds = min(max(MIN_RETRY_SECONDS, 2 * neighbour.retry_seconds), MAX_RETRY_SECONDS)
            neighbour.retry_at = asyncio.get_running_loop().time() + neighbour.retry_seconds
            log.debug("no link to the worker of %s: %r", paths[0], error)
            if self.link_to(peer) is not None:
                return
            neighbour.failure = str(error) or f"{paths[0]} did not link within {ATTEMPT_SECONDS:.0f} seconds"
            if isinstance(error, NoPeers | ProtocolError | StorageFull):
                is_news, neighbour.problem = not neighbour.problem, f"{SLOWER}: {error}"
                log.log(logging.WARNING if is_news else logging.DEBUG, "%s", neighbour.problem)

    async def _call(self, worker: LinkingWorker, paths: Paths, peer: PeerId, neighbour: _Neighbour) -> None:
        await _end_of(neighbour.listening)  # If a firewall stops that call, this one may get through.
        await worker.prepare()  # The other worker listens only for a few seconds.
        shared = await self._channels.shortest(paths, peer)
        with errors_of(f"the node at {shared.address.host}"), shared as channel:
            host = await _lan_host(shared.address)
            key = await asyncio.to_thread(new_link_key)
            if self.link_to(peer) is not None and host not in self._networks.faster_hosts(peer, neighbour.host):
                return
            request = stage_pb2.LinkWorkersRequest(certificate=key.certificate, host=host)
            reply = await stage_stub(channel).LinkWorkers(request, timeout=ATTEMPT_SECONDS)
        await _end_of(neighbour.listening)
        if not 0 < reply.port < 1 << 16:
            if self.link_to(peer) is None:
                raise Refused("the other node has a link that this one has lost")
            return
        link = next(self._numbers)  # Even if there is a link by now: an unused listener would hold the port for seconds.
        try:
            await worker.connect(link, Address(host, reply.port), _keys(key, reply.certificate))
        except asyncio.CancelledError:
            worker.drop(link)
            raise
        self._replace(neighbour, link, host)

    # -- the called node -----------------------------------------------------------------------------------------------

    async def answer(
        self, request: stage_pb2.LinkWorkersRequest, peer: PeerId, origin: ConnectionOrigin
    ) -> stage_pb2.LinkWorkersResponse:
        """Have the worker listen for that of `peer`. An earlier link stays until the new one is up."""
        if self._worker is None or (neighbour := self._neighbour(peer)) is None:
            raise Refused("workers are linked only between the GGUF stages of a private swarm")
        if origin.relay or not is_on_lan(origin.host) or not is_on_lan(request.host):
            raise Refused("workers are linked only on a LAN")
        worker = self._worker
        earlier_link = neighbour.link
        key = await asyncio.to_thread(new_link_key)
        keys = _keys(key, request.certificate)
        if self._own_id < peer and _is_running(neighbour.calling):
            await _end_of(neighbour.calling)
        if self.link_to(peer) not in (None, earlier_link):
            return stage_pb2.LinkWorkersResponse()
        await _end_of(neighbour.listening)
        if _is_running(neighbour.listening) or self._neighbours.get(peer) is not neighbour:
            raise Refused("another call has overtaken this one")
        port: asyncio.Future[int | DsdError] = asyncio.get_running_loop().create_future()
        neighbour.listening = self._tasks.start(self._listen(worker, request.host, origin.host, keys, neighbour, port))
        steps: list[asyncio.Future[Any]] = [port, neighbour.listening]
        await asyncio.wait(steps, return_when=asyncio.FIRST_COMPLETED)
        outcome = port.result() if port.done() else TimedOut("the worker has not begun to listen")
        if isinstance(outcome, DsdError):
            raise outcome
        return stage_pb2.LinkWorkersResponse(certificate=key.certificate, port=outcome)

    async def _listen(
        self,
        worker: LinkingWorker,
        dialled: str,
        caller: str,
        keys: LinkKeys,
        neighbour: _Neighbour,
        port: "asyncio.Future[int | DsdError]",
    ) -> None:
        """Listen on the host that the caller has dialled. A container does not have that one, and takes its own."""
        own = source_of_route_to(caller) or ""
        link = next(self._numbers)
        try:
            async with asyncio.timeout(ATTEMPT_SECONDS), self._port_in_use:
                await worker.prepare()
                try:
                    port.set_result(await worker.listen(link, self._address_on(dialled), keys))
                except AddressInUse:
                    if not is_on_lan(own):
                        raise
                    link = next(self._numbers)
                    port.set_result(await worker.listen(link, self._address_on(own), keys))
                await worker.accept(link)
            self._replace(neighbour, link, caller)
        except (DsdError, TimeoutError) as error:
            log.debug("no worker has linked to this one: %r", error)
            if isinstance(error, DsdError) and not port.done():
                port.set_result(error)
        finally:
            if neighbour.link != link:
                worker.drop(link)

    def _address_on(self, host: str) -> Address:
        """No firewall guards loopback, where a fixed port could only collide with another program's."""
        return Address(host, 0 if ipaddress.ip_address(host).is_loopback else link_port(self._port))

    # -- neighbours ----------------------------------------------------------------------------------------------------

    def _neighbour(self, peer: PeerId) -> _Neighbour | None:
        if peer not in self._neighbours and peer != self._own_id and self._is_member(peer):
            self._neighbours[peer] = _Neighbour()
            if not self._watching:
                self._watching.start(self._watch_members())
        return self._neighbours.get(peer)

    def _replace(self, neighbour: _Neighbour, link: int | None, host: str = "") -> None:
        if neighbour.link is not None and self._worker is not None:
            self._worker.drop(neighbour.link)
        neighbour.link = link
        neighbour.host = host
        if link is not None:
            neighbour.failure = neighbour.problem = ""
            neighbour.end_pause()

    async def _watch_members(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            for peer in [peer for peer in self._neighbours if not self._is_member(peer)]:
                neighbour = self._neighbours.pop(peer)
                self._replace(neighbour, None)
                for task in filter(None, (neighbour.calling, neighbour.listening)):
                    task.cancel()


def _is_running(task: asyncio.Task[None] | None) -> bool:
    return task is not None and not task.done()


async def _end_of(attempt: asyncio.Task[None] | None) -> None:
    if attempt is not None:
        await asyncio.wait([attempt])


def _keys(own: LinkKey, certificate: str) -> LinkKeys:
    if not 0 < len(certificate) <= MAX_CERTIFICATE_BYTES:
        raise ProtocolError("the other node's certificate is malformed", "run the same release of DSD on both")
    return LinkKeys(own.certificate + own.encrypted_key, own.password, certificate)


async def _lan_host(path: Address) -> str:
    """Return the IP address of a direct path on a LAN, preferring IPv4. Raises Refused for any other path."""
    hosts = [] if isinstance(path, RelayAddress | PunchedAddress) else [path.host]
    if hosts and not path.is_ip:
        with suppress(OSError, UnicodeError):
            found = await asyncio.get_running_loop().getaddrinfo(path.host, path.port, type=socket.SOCK_STREAM)
            hosts = [str(address[0]) for *_, address in sorted(found, key=lambda each: each[0])]
    if (host := next(filter(is_on_lan, hosts), None)) is None:
        raise Refused(f"{path} is no direct path on a LAN")
    return host
