"""A FastAPI app in which GET /ask?question=... streams a completion.

Serve it with uvicorn, or run it as a script to send one request.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
from fastapi import FastAPI, Request
from fastapi.responses import StreamingResponse

from dsd_client import Client

JOIN = sys.argv[1:] or os.environ.get("DSD_JOIN", "").split()


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Share one client between all requests, so that its connections stay open."""
    async with Client(join=JOIN) as client:
        app.state.client = client
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/ask")
async def ask(question: str, request: Request) -> StreamingResponse:
    chunks = request.app.state.client.stream(f"Question: {question}\nAnswer:", max_new_tokens=48)
    return StreamingResponse((chunk.text async for chunk in chunks), media_type="text/plain")


async def main() -> None:
    transport = httpx.ASGITransport(app)
    async with lifespan(app), httpx.AsyncClient(transport=transport, base_url="http://app") as http:
        question = "Mia has 17 shells. She finds 25 more. How many shells does Mia have?"
        print((await http.get("/ask", params={"question": question}, timeout=60)).text.strip())


if __name__ == "__main__":
    asyncio.run(main())
