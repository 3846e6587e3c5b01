"""Sends many requests at once, each on its own connection. httpx's pool would take quadratic time, on the server's cores."""

import asyncio
import json
from collections.abc import Iterable
from typing import Any
from urllib.parse import urlsplit

from dsd_client.gateway.server import OPEN_FILES
from dsd_core.system.open_files import allow_open_files

MAX_SECONDS = 1200


async def post_at_once(url: str, bodies: Iterable[Any], key: str = "none") -> list[Any]:
    """Return the JSON of each response. Raises RuntimeError unless all have status 200."""
    allow_open_files(OPEN_FILES)
    address = urlsplit(url)
    # With HTTP/1.0 a response is never chunked, and ends with its connection.
    start = f"POST {address.path} HTTP/1.0\r\nHost: {address.netloc}\r\nAuthorization: Bearer {key}\r\nConnection: close\r\n"

    async def post(body: str) -> Any:
        reader, writer = await asyncio.open_connection(address.hostname, address.port)
        try:
            writer.write(f"{start}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
            head, _, content = (await reader.read()).partition(b"\r\n\r\n")
        finally:
            writer.close()
        if head.split()[1:2] != [b"200"]:
            raise RuntimeError(f"{url} has responded with {head[:12]!r}: {content[:200]!r}")
        return json.loads(content)

    async with asyncio.timeout(MAX_SECONDS):
        return await asyncio.gather(*(post(json.dumps(body)) for body in bodies))
