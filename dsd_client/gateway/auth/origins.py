"""Decides by which host names, and from which origins, the gateway may be called: those that no public page can have."""

import ipaddress
import re
import socket
from collections.abc import Sequence

from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Receive, Scope, Send

PROXY_HEADERS = ("forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip")
"""Headers that reverse proxies add. A proxy on this machine connects from loopback on behalf of anyone."""
LOCAL_DOMAINS = (".localhost", ".internal")
"""Top-level domains that nobody can register. Docker and Podman name their host under the second.

`.local` is absent, since any device on the LAN can claim a name under it by mDNS.
"""
LOCAL_ORIGINS = (
    r"https?://(([a-z0-9-]+\.)*localhost|127\.0\.0\.1|0\.0\.0\.0|\[::1\])(:[0-9]+)?",
    r"(app|file|tauri|vscode-file|vscode-webview)://[^/]*",
)
"""Pages on this machine, and desktop apps. `null` is absent, since any page can take that origin in a sandboxed frame."""
MAX_ORIGIN_CHARACTERS = 300
"""A bound above the length of any scheme, host name and port together. It limits the time that a pattern takes."""


def is_loopback(host: str) -> bool:
    """Return whether `host` is `localhost` or a loopback address."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def host_of(headers: Headers) -> str:
    """Return the Host header in lower case, without its port."""
    header = headers.get("host", "").lower()
    name, separator, port = header.rpartition(":")
    return name if separator and port.isdecimal() else header


def has_local_host(headers: Headers) -> bool:
    """Return whether a request names a host that DNS rebinding cannot give to a public page."""
    if is_loopback(host := host_of(headers)):
        return True
    if any(name in headers for name in PROXY_HEADERS):  # The proxy would open the gateway to its whole network.
        return False
    try:
        return ipaddress.ip_address(host.strip("[]")).is_private
    except ValueError:
        own_name = socket.gethostname().lower().partition(".")[0]
        return host.endswith(LOCAL_DOMAINS) or host in (own_name, f"{own_name}.local")


class Origins:
    """The origins that may call the APIs: the local ones, and the owner's `patterns`, in which `*` stands for any text."""

    def __init__(self, patterns: Sequence[str] = ()) -> None:
        own = (".*".join(map(re.escape, pattern.split("*"))) for pattern in patterns)
        self._allowed = re.compile("|".join((*LOCAL_ORIGINS, *own)), re.IGNORECASE)

    def __contains__(self, origin: str) -> bool:
        return len(origin) <= MAX_ORIGIN_CHARACTERS and self._allowed.fullmatch(origin) is not None


class Cors(CORSMiddleware):
    """Grants `origins` access to every path but those under `closed_prefix`."""

    def __init__(self, app: ASGIApp, origins: Origins, closed_prefix: str) -> None:
        exposed = ["X-Request-Id", "Request-Id", "Retry-After"]
        super().__init__(app, allow_methods=["GET", "HEAD", "POST", "DELETE"], allow_headers=["*"], expose_headers=exposed)
        self._origins = origins
        self._closed_prefix = closed_prefix

    def is_allowed_origin(self, origin: str) -> bool:
        return origin in self._origins

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path", "").startswith(self._closed_prefix):
            await self.app(scope, receive, send)
        else:
            await super().__call__(scope, receive, send)
