"""A FastAPI service that streams chats. A browser that leaves cancels its request.

DSD_JOIN=127.0.0.1:4100 uvicorn --app-dir examples web_app:app
"""

import json
from collections.abc import AsyncIterator

from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from pydantic import BaseModel

from dsd_client import Client, DsdError, Message

client = Client()  # It connects at its first call, so the service starts even while the swarm is down.
app = FastAPI()


class Question(BaseModel):
    user: str
    messages: list[Message]
    max_tokens: int = 64


@app.post("/chat")
async def chat(question: Question) -> StreamingResponse:
    async def events() -> AsyncIterator[str]:
        try:
            async with client.stream_chat(question.messages, max_tokens=question.max_tokens, caller=question.user) as stream:
                async for chunk in stream:
                    yield f"data: {json.dumps({'text': chunk.text})}\n\n"
            yield f"data: {json.dumps({'tokens': stream.answer.stats.new_tokens})}\n\n"
        except DsdError as error:
            yield f"data: {json.dumps({'error': str(error), 'retry': error.is_temporary})}\n\n"

    return StreamingResponse(events(), media_type="text/event-stream")
