"""Tells whose chats a request is about: the owner's, or those of the browser with a certain secret in its cookie."""

import hashlib
import hmac
import re
import secrets
from dataclasses import dataclass, field

from fastapi import Request, Response

from dsd_client.gateway.auth.owner import PAGE_HEADER, OwnerKey, bears_owner_key
from dsd_core.errors import DsdError, Fault

COOKIE = re.compile(r"(?:^|;\s*)(dsd_chats_1_[0-9]{1,12}_[0-9a-f]{8})=([0-9a-f]{64})(?=;|$)")
"""A cookie's name, with its version and the Unix time of its creation, and its secret.

A name ends at random, because tabs that open at once all get a cookie, and the last one would replace a secret that is in use
already. Browsers send the oldest cookie first (RFC 6265, 5.4), and that one counts.
"""
SETTLE_SECONDS = 60
"""The age at which a cookie survives a crash of the browser. Chromium writes new ones to its disk every 30 s."""
COOKIE_SECONDS = 400 * 86400
"""The longest life that browsers grant a cookie. Every visit renews it."""


class NoIdentity(DsdError):
    """A request for chats has neither the owner's key nor a cookie, or does not come from the page."""

    fault = Fault.USER


@dataclass(frozen=True, slots=True)
class Person:
    """Somebody who has chats. They are encrypted under `secret`, which the owner lacks."""

    secret: bytes | None = field(default=None, repr=False)

    def caller(self, api_caller: str) -> str:
        """Return the caller id of this person's answers.

        The nodes' prefix caches are encrypted under it, so a guest's must not follow from anything on this machine's disk.
        """
        if self.secret is None:
            return api_caller
        return hmac.new(self.secret, f"caller {api_caller}".encode(), hashlib.sha256).hexdigest()


OWNER = Person()


async def require_page(request: Request) -> None:
    """Raise NoIdentity for a request that a form or a link of another site may have sent with the browser's cookie."""
    if PAGE_HEADER not in request.headers:
        raise NoIdentity("these routes belong to the gateway's web page", "programs use /v1/chat/completions")


async def person_of(request: Request, owner_key: OwnerKey) -> Person:
    """Return the person behind a request. Raises NoIdentity."""
    if await bears_owner_key(request, owner_key):
        return OWNER
    if guest := guest_of(request):
        return guest
    raise NoIdentity("the browser has not kept the cookie that unlocks its chats", "allow cookies for this site, and reload")


def guest_of(request: Request) -> Person | None:
    """Return the person of the request's cookie, if it has one."""
    cookies = _cookies(request)
    return Person(bytes.fromhex(cookies[0][1])) if cookies else None


def renew_cookie(request: Request, response: Response, now: float) -> float:
    """Give the browser a secret, or extend the life of the one that it has. Return the seconds until it has settled.

    The cookie names no path, so the browser sends it only to the directory of this request, also under a proxy's sub-path.
    """
    new = (f"dsd_chats_1_{now:.0f}_{secrets.token_hex(4)}", secrets.token_hex(32))
    (name, secret), *surplus = _cookies(request) or [new]
    is_secure = request.headers.get("origin", "").startswith("https://")  # A proxy may have ended the TLS.
    response.set_cookie(name, secret, COOKIE_SECONDS, path=None, secure=is_secure, httponly=True, samesite="strict")
    for other, _ in surplus:
        response.set_cookie(other, "", 0, path=None, secure=is_secure, httponly=True, samesite="strict")
    age_seconds = now - int(name.split("_")[3])
    return min(max(0, SETTLE_SECONDS - age_seconds), SETTLE_SECONDS)


def _cookies(request: Request) -> list[tuple[str, str]]:
    return COOKIE.findall("; ".join(request.headers.getlist("cookie")))
