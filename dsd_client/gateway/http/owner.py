"""Recognises the requests of the machine's owner by the owner's key."""

import asyncio
import hmac
from collections.abc import Callable

from fastapi import Request

from dsd_core.errors import DsdError

OWNER_HEADER = "x-dsd-owner-key"

OwnerKey = Callable[[], str | None]
"""Returns the present owner's key, which a command may replace at any time. It may block, and may raise DsdError."""


async def bears_owner_key(request: Request, owner_key: OwnerKey) -> bool:
    """Return whether the request has this machine's owner's key in OWNER_HEADER. A damaged key file admits nobody."""
    if not (shown := request.headers.get(OWNER_HEADER)):
        return False
    try:
        key = await asyncio.to_thread(owner_key)
    except DsdError:
        return False
    return key is not None and hmac.compare_digest(shown.encode(), key.encode())
