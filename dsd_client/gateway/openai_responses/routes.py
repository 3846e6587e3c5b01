"""The routes under /v1/responses."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

from fastapi import APIRouter, Request, Response
from fastapi.responses import JSONResponse

from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.engine.request_size import add_request_bytes
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.endpoint import STREAM, StreamForm, caller_of, generate
from dsd_client.gateway.openai.log_probabilities import LogProbabilities
from dsd_client.gateway.openai_responses.items import Item, read_items
from dsd_client.gateway.openai_responses.requests import ResponseRequest
from dsd_client.gateway.openai_responses.schemas import ForgottenResponse, InputTokens, ResponseBody
from dsd_client.gateway.openai_responses.store import ResponseStore
from dsd_client.gateway.openai_responses.writer import OutputItemsWriter
from dsd_client.gateway.protocol.errors import Failure


def responses_routes(gateway: Gateway, store: ResponseStore) -> APIRouter:
    routes = APIRouter()

    @routes.post("/v1/responses", response_model=ResponseBody, responses=STREAM)
    async def responses(body: ResponseRequest, request: Request) -> Response:
        _count_continued(store, body, caller_of(request))
        translate = partial(translate_response, gateway, store, body, caller_of(request))
        form = StreamForm(partial(_fail_unprepared, body), resume=OutputItemsWriter.resume)
        return await generate(gateway, request, translate, is_stream=body.stream, form=form)

    @routes.post("/v1/responses/input_tokens")
    async def input_tokens(body: ResponseRequest, request: Request) -> InputTokens:
        """Count the tokens of the prompt that /v1/responses would build."""
        _count_continued(store, body, caller_of(request))
        items = _conversation(store, body, caller_of(request))
        inference = await asyncio.to_thread(body.as_updated_by(items).as_inference, items)
        prompt = await gateway.tokenize(inference, caller_of(request))
        return {"object": "response.input_tokens", "input_tokens": len(prompt)}

    @routes.get("/v1/responses/{response_id}", response_model=ResponseBody)
    async def one_response(response_id: str, request: Request) -> Response:
        return JSONResponse(store.find(caller_of(request), response_id).body)

    @routes.delete("/v1/responses/{response_id}")
    async def forget_response(response_id: str, request: Request) -> ForgottenResponse:
        store.drop(caller_of(request), response_id)
        return {"id": response_id, "object": "response", "deleted": True}

    return routes


async def translate_response(
    gateway: Gateway, store: ResponseStore, body: ResponseRequest, caller: str = ""
) -> tuple[GenerationRequest, OutputItemsWriter]:
    """Return a response's tokenised request and its writer. Raises DsdError if the request is invalid."""
    items = _conversation(store, body, caller)
    body = body.as_updated_by(items)
    generation = await gateway.prepare(await asyncio.to_thread(body.as_inference, items), caller)

    def save(response: dict[str, Any]) -> None:
        if body.store is not False:
            store.put(caller, response, [*items, *read_items(response["output"])])

    best, model = body.best_tokens, generation.model
    logprobs = None if best is None else LogProbabilities(model.client.target.tokenizer, best)
    return generation, OutputItemsWriter(body, model.name, save, logprobs, body.callable_tools(items))


def _fail_unprepared(body: ResponseRequest, failure: Failure) -> bytes:
    return OutputItemsWriter(body, body.model or "", lambda _: None).fail(failure)


def _count_continued(store: ResponseStore, body: ResponseRequest, caller: str) -> None:
    """Add the stored conversation that a request continues to the backlog, since it becomes part of the prompt."""
    if body.previous_response_id:
        previous = store.find(caller, body.previous_response_id, "previous_response_id")
        add_request_bytes.get()(previous.characters)


def _conversation(store: ResponseStore, body: ResponseRequest, caller: str) -> list[Item]:
    """Return the items of the previous response, then the request's with references resolved. Raises NotStored."""
    before: Sequence[Item] = ()
    if body.previous_response_id:
        before = store.find(caller, body.previous_response_id, "previous_response_id").items
    return [*before, *store.resolved(caller, body.items)]
