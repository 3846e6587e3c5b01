"""The routes behind the page's chats. They are the page's own, and no API: both change together."""

import asyncio
import time
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Literal
from weakref import WeakSet

from fastapi import APIRouter, Depends, Request, Response
from fastapi.responses import JSONResponse

from dsd_client.chat_store.export import as_json, as_markdown
from dsd_client.gateway.auth.accounts import lasting_id
from dsd_client.gateway.auth.owner import bears_owner_key
from dsd_client.gateway.chats import bodies
from dsd_client.gateway.chats.browser_import import OldConversation, import_conversation
from dsd_client.gateway.chats.completions import Completions
from dsd_client.gateway.chats.people import OWNER, guest_of, person_of, renew_cookie, require_page
from dsd_client.gateway.chats.person_chats import PageChats, PersonChats
from dsd_client.gateway.chats.watching import list_chats, watch_chat
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.backlog import RequestBacklog
from dsd_client.gateway.http.edge import while_connected
from dsd_client.gateway.http.endpoint import EventStream, caller_of, sender_of
from dsd_core.errors import StorageFull

PRIVATE = {"Cache-Control": "no-store"}
"""Neither the browser's cache nor a proxy's may keep a chat."""
BYTES = "application/octet-stream"
"""The type of every attachment and export, so that a browser never runs one."""


@dataclass(frozen=True, slots=True)
class Visit:
    """The chats of a request's person, and how their answers are generated."""

    chats: PersonChats
    is_owner: bool
    completions: "partial[Completions]"

    def using(self, options: bodies.Options) -> Completions:
        return self.completions(options.model_dump(exclude_none=True), options.may_switch)


def chat_routes(gateway: Gateway, page_chats: PageChats, backlog: RequestBacklog, guests: WeakSet[PersonChats]) -> APIRouter:
    """Return the routes of one port. `guests` collects the chats of everyone but the owner who uses them."""
    routes = APIRouter(prefix="/v1/dsd/chats", include_in_schema=False, dependencies=[Depends(require_page)])
    uploads = bodies.Uploads()

    async def identify(request: Request) -> Visit:
        person = await person_of(request, gateway.config.owner_key)
        completions = partial(Completions, gateway, backlog, person.caller(lasting_id(caller_of(request))), sender_of(request))
        chats = page_chats.of(person)
        if person != OWNER:
            guests.add(chats)
        return Visit(chats, person == OWNER, completions)

    visitor = Depends(identify)

    # -- all chats ---------------------------------------------------------------------------------------------------

    @routes.post("/session")
    async def open_session(request: Request, response: Response) -> dict[str, str | float]:
        """Give a browser its cookie. One with the owner's key brings along the chats that it had without.

        A full disk is only a `problem`, since the owner needs the session to delete chats.
        """
        problem = ""
        is_owner = await bears_owner_key(request, gateway.config.owner_key)
        if is_owner and (guest := guest_of(request)):
            try:
                await page_chats.of(guest).move_to(page_chats.of(OWNER))
            except StorageFull as error:
                problem = f"Some of this browser's own conversations cannot be shown yet: {error}. A reload tries again."
        unsettled_seconds = renew_cookie(request, response, time.time())
        return {"problem": problem, "unsettled_seconds": 0 if is_owner else unsettled_seconds}

    @routes.get("")
    async def listing(request: Request, visit: Annotated[Visit, visitor], known: str = "") -> Response:
        """Each list says whose it is, since the owner's key may be replaced while a tab is open."""
        listed = await while_connected(request.receive, list_chats(visit.chats, known))
        return _json({**listed, "is_owner": visit.is_owner})

    @routes.post("/search")
    async def search(body: bodies.Search, visit: Annotated[Visit, visitor]) -> Response:
        """Search by POST, since proxies log a URL."""
        hits = await asyncio.to_thread(visit.chats.store.search, body.query)
        return _json(
            [{"id": hit.header.id, "title": hit.header.title, "turn": hit.turn_id, "excerpt": hit.excerpt} for hit in hits]
        )

    @routes.post("/messages")
    async def send(request: Request, visit: Annotated[Visit, visitor]) -> Response:
        async with uploads.read(request, bodies.NewMessage) as body:
            complete = visit.using(body.options).complete
            if body.chat is None:
                return _json({"id": await visit.chats.begin(body.system, body.as_message(), complete)})
            await visit.chats.ask(body.chat, body.as_message(), complete)
            return _json({"id": body.chat})

    @routes.post("/import")
    async def import_old(request: Request, visit: Annotated[Visit, visitor]) -> None:
        async with uploads.read(request, OldConversation, long_fields=("turns",)) as old:
            await asyncio.to_thread(import_conversation, visit.chats.store, old)
        visit.chats.changes.notify()

    # -- reading a chat ----------------------------------------------------------------------------------------------

    @routes.get("/{chat_id}")
    async def watch(chat_id: str, visit: Annotated[Visit, visitor]) -> Response:
        events = watch_chat(visit.chats, chat_id)
        return EventStream(await anext(events), events)

    @routes.get("/{chat_id}/attachments/{key}")
    async def attachment(chat_id: str, key: str, visit: Annotated[Visit, visitor]) -> Response:
        """Return an attachment's bytes, or status 204 if the browser had lost it before its chat was imported."""
        content = await asyncio.to_thread(visit.chats.store.attachment, chat_id, key)
        return Response(content, 204 if content is None else 200, PRIVATE, BYTES)

    @routes.get("/{chat_id}/export/{form}")
    async def export(chat_id: str, form: Literal["md", "json"], visit: Annotated[Visit, visitor]) -> Response:
        chat = await visit.chats.read_latest(chat_id)
        load = partial(visit.chats.store.attachment, chat_id)
        content = await asyncio.to_thread(lambda: (as_markdown(chat) if form == "md" else as_json(chat, load)).encode())
        return Response(content, headers=PRIVATE, media_type=BYTES)

    @routes.post("/{chat_id}/count")
    async def count(chat_id: str, body: bodies.Count, visit: Annotated[Visit, visitor]) -> Response:
        chat = await visit.chats.read_latest(chat_id)
        tokens, context = await visit.using(body.options).count_tokens(visit.chats.store, chat, body.first_turn)
        return _json({"count": tokens, "context": context})

    # -- changing a chat ---------------------------------------------------------------------------------------------

    @routes.post("/{chat_id}/edit")
    async def edit(chat_id: str, body: bodies.Edit, visit: Annotated[Visit, visitor]) -> None:
        await visit.chats.edit(chat_id, body.turn, body.id, body.prompt, visit.using(body.options).complete)

    @routes.post("/{chat_id}/regenerate")
    async def regenerate(chat_id: str, body: bodies.Regenerate, visit: Annotated[Visit, visitor]) -> None:
        await visit.chats.regenerate(chat_id, body.turn, visit.using(body.options).complete, body.first_turn)

    @routes.post("/{chat_id}/continue")
    async def resume(chat_id: str, body: bodies.Resume, visit: Annotated[Visit, visitor]) -> None:
        await visit.chats.resume(chat_id, body.turn, visit.using(body.options).complete)

    @routes.post("/{chat_id}/stop")
    async def stop(chat_id: str, visit: Annotated[Visit, visitor]) -> None:
        await visit.chats.stop(chat_id)

    @routes.post("/{chat_id}/select")
    async def select(chat_id: str, body: bodies.OfTurn, visit: Annotated[Visit, visitor]) -> None:
        await visit.chats.select(chat_id, body.turn)

    @routes.post("/{chat_id}/remove")
    async def remove(chat_id: str, body: bodies.Remove, visit: Annotated[Visit, visitor]) -> None:
        await visit.chats.remove(chat_id, body.turn, body.seen)

    @routes.post("/{chat_id}/remember")
    async def remember(chat_id: str, body: bodies.OfTurn, visit: Annotated[Visit, visitor]) -> None:
        await visit.chats.remember(chat_id, body.turn)

    @routes.post("/{chat_id}/update")
    async def update(chat_id: str, body: bodies.Update, visit: Annotated[Visit, visitor]) -> None:
        await visit.chats.update(chat_id, body.model_dump(exclude_none=True))

    @routes.post("/{chat_id}/delete")
    async def delete(chat_id: str, body: bodies.Delete, visit: Annotated[Visit, visitor]) -> None:
        await visit.chats.delete(chat_id, body.updated)

    return routes


def _json(content: object) -> Response:
    return JSONResponse(content, headers=PRIVATE)
