"""Admits to the controls only the gateway's own page or a program, with the owner's key or the key of `--api-key`."""

from typing import Any
from urllib.parse import urlsplit

from fastapi import Depends, HTTPException, Request
from fastapi.security import APIKeyHeader, HTTPBearer

from dsd_client.gateway.auth.keys import WRONG_KEY, Keys
from dsd_client.gateway.auth.owner import OWNER_HEADER, OwnerKey, bears_owner_key
from dsd_client.gateway.protocol.errors import Unauthorised

NO_OWNER_KEY = "this needs the owner's key of this machine; run `dsd up` there, and open the link that it prints"
_OWNER_SCHEME = APIKeyHeader(name=OWNER_HEADER, scheme_name="OwnerKey", auto_error=False)
"""A dependency that only describes the header in the OpenAPI schema."""


class NotOwner(HTTPException):
    """A control was called from another origin, or by someone who may not use it."""

    def __init__(self, message: str) -> None:
        super().__init__(403, message)


def controls_access(owner_key: OwnerKey, api_key: str | None, all_keys: Keys) -> list[Any]:
    """Return the dependencies of all controls. The keys of `--api-keys` are only for using the swarm."""
    main_key = Keys([] if api_key is None else [api_key])

    async def require_key(request: Request) -> None:
        if main_key.caller_in(request.headers) or await bears_owner_key(request, owner_key):
            return
        if all_keys and all_keys.caller_in(request.headers) is None:
            raise Unauthorised(WRONG_KEY)
        raise NotOwner(NO_OWNER_KEY)

    schemes = _OWNER_SCHEME, HTTPBearer(auto_error=False)
    return [Depends(each) for each in (_require_same_origin, *schemes, require_key)]


def owner_only(owner_key: OwnerKey) -> list[Any]:
    """Return the further dependencies of the controls that no API key opens."""

    async def require_owner_key(request: Request) -> None:
        if not await bears_owner_key(request, owner_key):
            raise NotOwner(NO_OWNER_KEY)

    return [Depends(require_owner_key)]


async def _require_same_origin(request: Request) -> None:
    """Raise NotOwner if a browser sent the request for a page of another origin, or for an app that has the API key."""
    headers = request.headers
    if "sec-fetch-site" in headers:  # Browsers send it to HTTPS and loopback. It holds even if a proxy rewrites Host.
        is_own = headers["sec-fetch-site"] in ("same-origin", "none")
    else:
        is_own = "origin" not in headers or _origin_host(request) in (headers.get("host"), headers.get("x-forwarded-host"))
    is_app = "://" in headers.get("origin", "") and not headers["origin"].startswith(("http://", "https://"))
    if is_app or not is_own:  # An extension's requests have the fetch site "none".
        raise NotOwner("this machine's controls do not answer to other web pages; use the gateway's own page")


def _origin_host(request: Request) -> str:
    """Return the HOST[:PORT] of the Origin header, or "" if it has none."""
    try:
        return urlsplit(request.headers["origin"]).netloc
    except ValueError:
        return ""
