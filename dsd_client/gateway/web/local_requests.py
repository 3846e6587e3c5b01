"""Tells the requests of the gateway's own page, on its own machine, from all others."""

import ipaddress
from urllib.parse import urlsplit

from fastapi import HTTPException, Request

from dsd_client.gateway.http.callers import PROXY_HEADERS, host_of, is_loopback


class NotLocal(HTTPException):
    """A control was called from another origin, or by someone who may not use it."""

    def __init__(self, message: str) -> None:
        super().__init__(403, message)


async def require_same_origin(request: Request) -> None:
    """Raise NotLocal if a browser sent the request for a page of another origin."""
    headers = request.headers
    if "sec-fetch-site" in headers:  # Browsers send it to HTTPS and loopback. It holds even if a proxy rewrites Host.
        is_own = headers["sec-fetch-site"] in ("same-origin", "none")
    else:
        is_own = "origin" not in headers or _origin_host(request) in (headers.get("host"), headers.get("x-forwarded-host"))
    is_app = "://" in headers.get("origin", "") and not headers["origin"].startswith(("http://", "https://"))
    if is_app or not is_own:  # An extension's requests have the fetch site "none".
        raise NotLocal("this machine's controls do not answer to other web pages; use the gateway's own page")


async def require_this_machine(request: Request) -> None:
    if not is_from_this_machine(request):
        raise NotLocal("without an API key the controls answer only on this machine; open its page there, or set DSD_API_KEY")


def is_from_this_machine(request: Request) -> bool:
    """Return whether the request comes from loopback, with no sign of a proxy.

    The Host must be a loopback name too, since containers may connect from loopback. By default nginx adds no header and
    rewrites Host, but it speaks HTTP/1.0 and passes the browser's Origin on.
    """
    headers = request.headers
    is_proxied = (
        any(name in headers for name in PROXY_HEADERS)
        or not is_loopback(host_of(headers))
        or request.scope["http_version"] == "1.0"
        or ("origin" in headers and _origin_host(request) != headers.get("host"))
    )
    return not is_proxied and request.client is not None and ipaddress.ip_address(request.client.host).is_loopback


def _origin_host(request: Request) -> str:
    """Return the HOST[:PORT] of the Origin header, or "" if it has none."""
    try:
        return urlsplit(request.headers["origin"]).netloc
    except ValueError:
        return ""
