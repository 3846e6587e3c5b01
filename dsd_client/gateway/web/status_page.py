"""Serves the status page and its JSON to anyone, on a port of their own.

The gateway's application is not behind that port, so none of its routes can open by mistake. A visit gets bytes that were
rendered before, and so takes next to no time from the streams on the same event loop.
"""

import asyncio
import base64
import hashlib
import json
import re
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from importlib.resources import files
from typing import cast

from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.edge import SECURITY_HEADERS
from dsd_client.gateway.monitoring.swarm_view import load_of
from dsd_client.gateway.web.public_status import PublicStatus, public_status
from dsd_client.gateway.web.repository import Repository, public_repository
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import PeerRecord
from dsd_core.network.relaying.origins import ConnectionOrigin
from dsd_core.network.tls.certificates import peer_id_at
from dsd_core.system.tasks import in_background
from dsd_engine.loader.siblings import has_smaller_sibling
from dsd_engine.weights import toy_model

STYLES = ("page.css", "machines.css", "swarm.css", "status.css")
MODULES = ("dom.js", "format.js", "machines.js", "coverage.js", "status.js")
"""Each module imports only earlier ones, so they can be joined into one script."""
REFRESH_SECONDS = 2.0
DRAFTERS_SECONDS = 10.0
"""Unlike the peer list, which the gateway follows anyway, the drafters take a call to a node."""
ENTRY_SECONDS = 5.0
"""The pause between two handshakes with the node that newcomers join. Visitors poll as often."""
REPOSITORY_RETRY_SECONDS = 300.0
"""A gateway may start before its machine is online."""
MAX_VISITORS = 4096
"""The most open connections. The gateway's requests need the rest of its file descriptors."""
MAX_VISITORS_PER_HOST = 128
"""A visit takes a round trip or two, so this is enough for a whole office behind one address."""
PROXY_HOSTS = ("127.0.0.1", "::1")
"""A reverse proxy on this machine brings all visitors, so it has no limit of its own."""
VISIT_SECONDS = 10.0
MAX_REQUEST_BYTES = 16 << 10


class StatusPage:
    """Answers each connection's one request, and closes it."""

    def __init__(
        self,
        gateway: Gateway,
        join_address: Address | None,
        find_repository: Callable[[], Repository | None] = public_repository,
        entries: Sequence[Address] = (),
    ) -> None:
        """The node at `join_address` counts as running while it answers at one of `entries`, or if there is none."""
        self._entries = entries
        self._is_entry_down = self._has_draft_model = False
        self._gateway = gateway
        self._join_address = join_address
        self._find_repository = find_repository
        self._repository: Repository | None = None
        self._drafters: Sequence[PeerRecord] = ()
        self._responses = {b"/": _page()}
        self._visits = _Visits()
        self._publish(public_status(SwarmListing(), load_of(gateway), join_address))

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        """Serve until cancelled, and render the JSON anew every `REFRESH_SECONDS`."""
        loop = asyncio.get_running_loop()
        async with AsyncExitStack() as cleanup:
            cleanup.callback(self._end_visits)
            for listener in listeners:
                server = await loop.create_server(lambda: _Visit(self, self._visits), sock=listener, backlog=MAX_VISITORS)
                cleanup.callback(server.close)
            if self._join_address:  # Otherwise the page invites nobody, so the repository's host need not hear of this machine.
                await cleanup.enter_async_context(in_background(self._learn_repository()))
            if self._entries:
                await cleanup.enter_async_context(in_background(self._follow_entry()))
            await cleanup.enter_async_context(in_background(self._follow_drafters()))
            while True:
                listing = await self._listing()
                facts = load_of(self._gateway), self._join_address, self._repository, self._drafters
                describe = partial(public_status, is_entry_down=self._is_entry_down, has_draft_model=self._has_draft_model)
                self._publish(await asyncio.to_thread(describe, listing, *facts))
                await asyncio.sleep(REFRESH_SECONDS)

    def respond(self, request: bytes) -> bytes:
        """Return the response to the head of an HTTP request."""
        line = re.match(rb"(GET|HEAD) (/[^ ?\r\n]*)\S* HTTP/1\.[01]\r\n", request)
        response = self._responses.get(line[2], NOT_FOUND) if line else NOT_ALLOWED
        return response[: response.index(b"\r\n\r\n") + 4] if line and line[1] == b"HEAD" else response

    async def _learn_repository(self) -> None:
        while True:
            with suppress(OSError):
                self._repository = await asyncio.to_thread(self._find_repository)
                return
            await asyncio.sleep(REPOSITORY_RETRY_SECONDS)

    async def _follow_entry(self) -> None:
        """Do what a newcomer does first. The gateway itself may know the swarm through other nodes."""
        while True:
            self._is_entry_down = not await _answers_at_any(self._entries)
            await asyncio.sleep(ENTRY_SECONDS)

    async def _follow_drafters(self) -> None:
        """Ask for the drafters through the default model's client. Until the model is first complete, there is none."""
        while True:
            served, drafters, has_draft_model = self._gateway.router.pool.default, [], False
            if served:
                with suppress(DsdError), served.in_use():
                    drafters = await served.client.drafter_nodes()
                    has_draft_model = await _has_draft_model(served.client)
            self._drafters, self._has_draft_model = drafters, has_draft_model
            await asyncio.sleep(DRAFTERS_SECONDS if served else REFRESH_SECONDS)

    async def _listing(self) -> SwarmListing:
        """Return the nodes of the default model, or none if the swarm has stopped answering."""
        router = self._gateway.router
        if router.waiting:
            return SwarmListing(router.waiting.records, router.listing.order)
        served = router.default
        with suppress(DsdError), served.in_use():
            listing = await served.client.listing(follow=True)
            return SwarmListing() if listing.silence else listing
        return SwarmListing()

    def _publish(self, status: PublicStatus) -> None:
        headers = {"Access-Control-Allow-Origin": "*", "Cross-Origin-Resource-Policy": "cross-origin"}
        self._responses[b"/status.json"] = _response("200 OK", "application/json", json.dumps(status).encode(), headers)

    def _end_visits(self) -> None:
        for visit in list(self._visits.hosts):
            visit.abort()


async def _answers_at_any(addresses: Sequence[Address]) -> bool:
    for address in addresses:
        with suppress(DsdError):
            await peer_id_at(address)
            return True
    return False


async def _has_draft_model(client: SwarmClient) -> bool:
    """Return whether a node with `--role drafter` would find a model that is worth running for this client's."""
    target, shape = client.target, client.target.shape
    if target.name.partition(":")[0] == toy_model.TARGET_NAME or recommended_drafter((await client.listing()).records, shape):
        return True
    vocabulary = await asyncio.to_thread(target.tokenizer.get_vocab)
    return has_smaller_sibling(target.name, shape.num_layers, shape.hidden_size, vocabulary)


class _Visits:
    """The admitted connections."""

    def __init__(self) -> None:
        self.hosts: dict[_Visit, str] = {}
        self._counts = Counter[str]()

    def admit(self, visit: "_Visit", address: str) -> bool:
        address = address.removeprefix("::ffff:")
        host = ConnectionOrigin(address).quota_key
        if len(self.hosts) >= MAX_VISITORS or (self._counts[host] >= MAX_VISITORS_PER_HOST and address not in PROXY_HOSTS):
            return False
        self.hosts[visit] = host
        self._counts[host] += 1
        return True

    def discard(self, visit: "_Visit") -> None:
        if (host := self.hosts.pop(visit, None)) is not None:
            self._counts[host] -= 1
            if not self._counts[host]:
                del self._counts[host]


class _Visit(asyncio.Protocol):
    """One connection, which has `VISIT_SECONDS` to send its request and take the response."""

    def __init__(self, page: StatusPage, visits: _Visits) -> None:
        self._page = page
        self._visits = visits
        self._request = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._deadline = asyncio.get_running_loop().call_later(VISIT_SECONDS, self.abort)
        peer = transport.get_extra_info("peername")  # None if the visitor has left already
        if not (peer and self._visits.admit(self, peer[0])):
            self._finish(BUSY)

    def data_received(self, data: bytes) -> None:
        self._request += data
        if b"\r\n\r\n" in self._request:
            self._finish(self._page.respond(self._request))
        elif len(self._request) > MAX_REQUEST_BYTES:
            self._finish(NOT_ALLOWED)

    def connection_lost(self, exc: Exception | None) -> None:
        self._deadline.cancel()
        self._visits.discard(self)

    def abort(self) -> None:
        self._transport.abort()

    def _finish(self, response: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(response)
            self._transport.close()


def _response(status: str, media_type: str, body: bytes, headers: dict[str, str] | None = None) -> bytes:
    fields = {"Content-Type": f"{media_type}; charset=utf-8", "Content-Length": str(len(body)), "Connection": "close"}
    fields |= {"Cache-Control": "no-cache", **SECURITY_HEADERS, **(headers or {})}
    head = [f"HTTP/1.1 {status}", *(f"{name}: {value}" for name, value in fields.items())]
    return "\r\n".join(head).encode() + b"\r\n\r\n" + body


NOT_FOUND = _response("404 Not Found", "text/plain", b"this port has only / and /status.json\n")
NOT_ALLOWED = _response("400 Bad Request", "text/plain", b"this port answers only GET and HEAD, of / and /status.json\n")
BUSY = _response("503 Service Unavailable", "text/plain", b"too many visitors; try again\n", {"Retry-After": "5"})


def _page() -> bytes:
    """Return the response with the whole page, whose policy admits only its own style and script."""
    static = files("dsd_client.gateway") / "static"
    style = "".join((static / name).read_text("utf-8") for name in STYLES)
    modules = "".join((static / name).read_text("utf-8") for name in MODULES)
    script = re.sub(r"^(import .*|export )", "", modules, flags=re.MULTILINE)
    icon = "data:image/svg+xml;base64," + base64.b64encode((static / "icon.svg").read_bytes()).decode()
    html = (static / "status.html").read_text("utf-8").replace('"ICON"', f'"{icon}"')
    html = html.replace("</style>", f"{style}</style>").replace("</script>", f"{script}</script>")
    policy = (
        f"default-src 'none'; script-src {_source(script)}; style-src {_source(style)}; img-src data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    )
    return _response("200 OK", "text/html", html.encode(), {"Content-Security-Policy": policy})


def _source(inline: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(inline.encode()).digest()).decode()}'"
