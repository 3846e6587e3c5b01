"""Tells the requests of the machine's owner from those of its other accounts: by the owner's key, or by the connection."""

import asyncio
import hmac
import os
import sys
from collections.abc import Callable

from fastapi import Request

from dsd_core.errors import DsdError
from dsd_core.network.http_server import connection_of
from dsd_core.network.peer_account import peer_account

OWNER_HEADER = "x-dsd-owner-key"
OWNER = ""
"""The owner's caller id. `dsd chat` and the SDK have the same, so they share their caches with the owner's page."""
UNKNOWN_ACCOUNT = "guest"
"""The caller id of all requests that have neither a key nor a known account."""

OwnerKey = Callable[[], str | None]
"""Returns the present owner's key, which a command may replace at any time. It may block, and may raise DsdError."""


async def bears_owner_key(request: Request, owner_key: OwnerKey) -> bool:
    """Return whether the request has this machine's owner's key, in OWNER_HEADER or in place of an API key.

    A damaged key file admits nobody.
    """
    headers = request.headers
    bearer = headers.get("authorization", "").partition(" ")[2].strip()
    shown = list(filter(None, (headers.get(OWNER_HEADER), headers.get("x-api-key"), bearer)))
    try:
        key = await asyncio.to_thread(owner_key) if shown else None
    except DsdError:
        return False
    return key is not None and any(hmac.compare_digest(each.encode(), key.encode()) for each in shown)


async def account_caller(request: Request, owner_key: OwnerKey) -> str:
    """Return the caller id of a request to a gateway without API keys. Different callers share no cache."""
    connection = connection_of(request.scope)
    account = peer_account(connection) if connection else None
    if sys.platform == "linux" and account == os.geteuid():
        return OWNER
    if await bears_owner_key(request, owner_key):
        return OWNER
    return UNKNOWN_ACCOUNT if account is None else f"account:{account}"
