"""Calls the routes of the page's chats as a browser does."""

import base64
import json
from contextlib import asynccontextmanager

import httpx

from tests.client.gateway.conftest import OWNER_KEY


class Visitor:
    """One browser, with its own cookies."""

    def __init__(self, http):
        self.http = http

    async def post(self, path, status=200, **body):
        response = await self.http.post(path, content=json.dumps(body), headers={"Content-Type": "application/json"})
        assert response.status_code == status, response.text
        return response.json()

    async def refusal(self, path, status=400, **body):
        return (await self.post(path, status, **body))["error"]["message"]

    async def send(self, prompt, chat=None, **fields):
        """Send a message, and return the id of its chat."""
        return (await self.post("messages", **{"chat": chat, "prompt": prompt, "options": {}} | fields))["id"]

    async def chats(self):
        return (await self.http.get("")).raise_for_status().json()["chats"]

    async def titles(self):
        return [chat["title"] for chat in await self.chats()]

    async def events(self, chat):
        """Yield what a tab gets for a chat."""
        async with self.http.stream("GET", chat) as response:
            async for line in response.raise_for_status().aiter_lines():
                if line.startswith("data: "):
                    yield json.loads(line.removeprefix("data: "))

    async def ended(self, chat):
        """Return a chat once no answer runs in it, or None if it is gone."""
        return [event async for event in self.events(chat)][-1]["chat"]

    async def texts(self, chat):
        """Return the prompt and the answer of each turn, once no answer runs."""
        return [(turn["prompt"], turn["content"]["text"]) for turn in (await self.ended(chat))["turns"]]


@asynccontextmanager
async def visitor(url, *, is_owner=False, cookies=None, **headers):
    headers |= {"X-DSD-Page": "1"} | ({"X-DSD-Owner-Key": OWNER_KEY} if is_owner else {})
    async with httpx.AsyncClient(base_url=f"{url}/v1/dsd/chats/", headers=headers, cookies=cookies, timeout=60) as http:
        opened = Visitor(http)
        await opened.post("session")
        yield opened


def attachment(kind, content, **fields):
    return {"kind": kind, "content": base64.b64encode(content).decode(), **fields}
