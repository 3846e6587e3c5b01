"""Tells the callers of a gateway without API keys apart, by the account of this machine that each connection comes from.

the request has                      its caller id     its caches
the owner's key, or account          OWNER             are those of the terminal and the owner's page
another account                      account:UID       are that account's
no known account, or a proxy's       guest:RANDOM      last as long as its connection
  headers
the account of a reverse proxy       none: it is refused, since the proxy speaks for anybody
"""

import asyncio
from functools import lru_cache

from fastapi import HTTPException, Request

from dsd_client.gateway.auth.origins import PROXY_HEADERS
from dsd_client.gateway.auth.owner import OWNER, OwnerKey, bears_owner_key
from dsd_core.network.http_server import connection_of
from dsd_core.network.peer_account import Account, SocketEnds, peer_account

UNKNOWN = "guest"
"""The prefix of the caller ids of all unknown accounts."""
PROXY_ACCOUNTS = frozenset(
    ("www-data", "www", "wwwrun", "http", "nginx", "angie", "apache", "caddy", "haproxy", "traefik", "lighttpd", "cloudflared")
)
"""The accounts that packages create for web servers and proxies. `root` and `nobody` are absent, since containers use them."""
MAX_CACHED_CONNECTIONS = 1024
"""The number of connections whose account is cached. Outside Linux, a lookup reads many sockets."""
BEHIND_PROXY = "this gateway has no key, so it does not answer a proxy or web server; start it with --api-key, and send that"


async def account_caller(request: Request, owner_key: OwnerKey) -> str:
    """Return the caller id of a request. Different callers share no cache. Raises HTTPException for a proxy."""
    if await bears_owner_key(request, owner_key):
        return OWNER
    connection = connection_of(request.scope) or SocketEnds(("", 0), ("", 0))
    account = await asyncio.to_thread(_account_of, connection) if connection.peer[1] else None
    if _is_proxy(account, request):
        raise HTTPException(403, BEHIND_PROXY)
    if account is None or any(name in request.headers for name in PROXY_HEADERS):
        return f"{UNKNOWN}:{connection.id}"
    return OWNER if account.is_own else f"account:{account.id}"


def lasting_id(caller: str) -> str:
    """Return the id that a caller has on its next connection too. All unknown callers have the same."""
    return UNKNOWN if caller.startswith(f"{UNKNOWN}:") else caller


def _is_proxy(account: Account | None, request: Request) -> bool:
    if account is None:  # A sandbox or macOS hides the account. nginx forwards by HTTP/1.0 by default, which no app speaks.
        return bool(request.scope["http_version"] == "1.0")
    return account.name in PROXY_ACCOUNTS and not account.is_own


@lru_cache(MAX_CACHED_CONNECTIONS)
def _account_of(connection: SocketEnds) -> Account | None:
    return peer_account(connection)
