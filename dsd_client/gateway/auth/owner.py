"""Recognises the machine's owner by the owner's key. `accounts.py` does so by the connection."""

import asyncio
import hmac
from collections.abc import Callable

from fastapi import Request

from dsd_core.errors import DsdError

OWNER_HEADER = "x-dsd-owner-key"
PAGE_HEADER = "x-dsd-page"
"""Marks the web page's requests. Another origin can send it only after a preflight, and CORS allows that no cookies."""
OWNER = ""
"""The owner's caller id. `dsd chat` and the SDK have the same, so they share their caches with the owner's page."""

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
