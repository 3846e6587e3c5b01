"""Marks the requests that come from the owner's apps, which alone may switch the swarm's model."""

from fastapi import Request

from dsd_client.gateway.auth.keys import Keys
from dsd_client.gateway.auth.owner import OWNER, PAGE_HEADER, OwnerKey, bears_owner_key
from dsd_client.gateway.http.endpoint import caller_of
from dsd_client.gateway.models.switch_consent import owners_app

MAX_APP_CHARACTERS = 24
"""The longest name of an app. The limit leaves room for the machine's name in the founder's order."""


class OwnersApps:
    """A dependency of the routes, after authentication. It admits what the controls admit, and the owner's account."""

    def __init__(self, owner_key: OwnerKey, api_key: str | None) -> None:
        self._owner_key = owner_key
        self._main_key = Keys([] if api_key is None else [api_key])

    async def __call__(self, request: Request) -> None:
        headers = request.headers
        # Any tab of the owner's browser has the owner's account, so the page needs a key.
        is_page = PAGE_HEADER in headers or headers.get("sec-fetch-site") == "same-origin"
        is_owners_account = caller_of(request) == OWNER and not is_page
        if is_owners_account or self._main_key.caller_in(headers) or await bears_owner_key(request, self._owner_key):
            product = headers.get("user-agent", "").partition(" ")[0][:MAX_APP_CHARACTERS]
            owners_app.set("the page" if is_page else product or "an app")
        else:
            owners_app.set(None)
