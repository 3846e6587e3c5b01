"""An in-memory store of /v1/responses results, which later requests from the same caller can refer to."""

import json
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from dsd_client.gateway.auth.accounts import UNKNOWN, lasting_id
from dsd_client.gateway.openai_responses.items import Item, Reference, media_of, without_media
from dsd_client.gateway.protocol.errors import NotStored

RESPONSE_TTL_SECONDS = 3600.0
"""Lifetime of a stored response, in seconds."""
MAX_RESPONSES, MAX_CHARACTERS_PER_CALLER = 256, 8 << 20
"""Per-caller limits on the number of stored responses and on their total characters. The oldest are evicted first."""
MAX_TOTAL_CHARACTERS = 64 << 20
"""Maximum total size of all callers' stored responses, in characters."""
MAX_RESPONSE_MEDIA_BYTES = 128 << 20
"""The most base64 data that one response keeps: a prompt's 16 phone photos. Beyond it, the older half become notes."""
MAX_MEDIA_BYTES_PER_CALLER, MAX_TOTAL_MEDIA_BYTES = 192 << 20, 256 << 20
"""Limits on the images and files of all stored responses. Those that a chain of responses shares count once."""


@dataclass(frozen=True, slots=True)
class StoredResponse:
    """A stored response with all conversation items up to its end, excluding `instructions`."""

    body: dict[str, Any]
    items: Sequence[Item]
    until: float
    characters: int
    media: Sequence[str] = ()
    """The data of the items' images and files, which `characters` does not count."""


class ResponseStore:
    """The stored responses of all callers. The oldest are evicted when a per-caller or global limit is exceeded.

    An unknown caller has another id on each connection, so all of them are stored together. One reaches only what it names by
    an id that the gateway has drawn at random.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._stored: OrderedDict[tuple[str, str], StoredResponse] = OrderedDict()
        self._of_caller: dict[str, dict[str, StoredResponse]] = {}
        self._characters = 0

    def put(self, caller: str, body: dict[str, Any], items: Sequence[Item]) -> None:
        caller = lasting_id(caller)
        items = _with_latest_media(items)
        characters = len(json.dumps(body)) + sum(len(json.dumps(item.model_dump())) for item in items)
        media = [url for item in items for url in media_of(item)]
        response = StoredResponse(body, items, self._now() + RESPONSE_TTL_SECONDS, characters, media)
        self._remove(caller, body["id"])
        own = self._of_caller.setdefault(caller, {})
        self._stored[caller, body["id"]] = own[body["id"]] = response
        self._characters += characters
        while len(own) > MAX_RESPONSES or sum(map(attrgetter("characters"), own.values())) > MAX_CHARACTERS_PER_CALLER:
            self._remove(caller, next(iter(own)))
        while media and _media_bytes(own.values()) > MAX_MEDIA_BYTES_PER_CALLER:
            self._remove(caller, next(iter(own)))
        while self._characters > MAX_TOTAL_CHARACTERS:
            self._remove(*next(iter(self._stored)))
        while media and _media_bytes(self._stored.values()) > MAX_TOTAL_MEDIA_BYTES:
            self._remove(*next(iter(self._stored)))

    def find(self, caller: str, response: str, param: str | None = None) -> StoredResponse:
        """Return the caller's stored response with this id, or raise NotStored for the request field `param`."""
        caller = lasting_id(caller)
        self._drop_expired()
        if (caller, response) not in self._stored:
            raise NotStored("there is no such response here any more", param, "send the conversation itself")
        return self._stored[caller, response]

    def drop(self, caller: str, response: str) -> None:
        """Delete one of the caller's stored responses. Raises NotStored if it does not exist."""
        self.find(caller, response)
        self._remove(lasting_id(caller), response)

    def resolved(self, caller: str, items: Sequence[Item | Reference]) -> list[Item]:
        """Return `items` with each reference replaced by the stored item. Raises NotStored for an unknown id."""
        self._drop_expired()
        wanted = {item.id for item in items if isinstance(item, Reference)}
        known = {item.id: item for item in self._items(caller) if item.id in wanted} if wanted else {}
        found: list[Item] = []
        for place, item in enumerate(items):
            if not isinstance(item, Reference):
                found.append(item)
            elif item.id in known:
                found.append(known[item.id])
            else:
                raise NotStored("there is no such item here any more", f"input.{place}.id", "send the item itself")
        return found

    def _items(self, caller: str) -> Iterator[Item]:
        """Yield the items that a caller may refer to. An app chooses the ids of its input, so those may be guessed."""
        is_unknown = lasting_id(caller) == UNKNOWN
        for response in self._of_caller.get(lasting_id(caller), {}).values():
            drawn = {output["id"] for output in response.body["output"]} if is_unknown else None
            yield from (item for item in response.items if drawn is None or item.id in drawn)

    def _remove(self, caller: str, response: str) -> None:
        if removed := self._stored.pop((caller, response), None):
            self._characters -= removed.characters
            del self._of_caller[caller][response]

    def _drop_expired(self) -> None:
        """Delete expired responses. All have the same lifetime, so they expire in insertion order."""
        while self._stored and next(iter(self._stored.values())).until <= self._now():
            self._remove(*next(iter(self._stored)))


def _with_latest_media(items: Sequence[Item]) -> list[Item]:
    """Return `items` within MAX_RESPONSE_MEDIA_BYTES. Dropping one medium at a time would defeat the prefix cache."""
    if sum(len(url) for item in items for url in media_of(item)) <= MAX_RESPONSE_MEDIA_BYTES:
        return list(items)
    kept, nbytes = [], 0
    for item in reversed(items):
        media = media_of(item)
        nbytes += sum(map(len, media))
        kept.append(without_media(item) if media and nbytes > MAX_RESPONSE_MEDIA_BYTES // 2 else item)
    return kept[::-1]


def _media_bytes(responses: Collection[StoredResponse]) -> int:
    return sum({id(url): len(url) for response in responses for url in response.media}.values())
