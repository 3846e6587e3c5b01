"""The gateway's FastAPI application: routes, authentication and error handlers."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Annotated, Any

from fastapi import APIRouter, Depends, FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import ClientDisconnect
from starlette.types import Receive, Scope, Send

from dsd_client.gateway import page
from dsd_client.gateway.answers import GenerationRequest
from dsd_client.gateway.chunks import ResponseWriter
from dsd_client.gateway.edge import Edge, respond, while_connected
from dsd_client.gateway.errors import Unauthorised, failure, failure_of, invalid_body
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.keys import Keys
from dsd_client.gateway.readiness import Readiness
from dsd_client.gateway.requests import ChatRequest, CompletionRequest
from dsd_client.gateway.response_requests import ResponseRequest
from dsd_client.gateway.responses import ChatCompletion, Completion, ErrorBody, ForgottenResponse, Model, Models, ResponseBody
from dsd_client.gateway.swarm_view import SwarmView, swarm_view
from dsd_core.errors import DsdError

CLIENT_CLOSED_REQUEST = 499
"""nginx's status code for a client that disconnected. It appears only in the gateway's metrics."""
PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"
ERRORS: dict[int | str, dict[str, Any]] = {
    "4XX": {"model": ErrorBody, "description": "The request is invalid, unauthorised or over capacity."},
    "5XX": {"model": ErrorBody, "description": "The swarm cannot serve the request."},
}
EVENT = {"type": "object", "properties": {"data": {"type": "string"}}, "required": ["data"]}
STREAM: dict[int | str, dict[str, Any]] = {200: {"content": {"text/event-stream": {"itemSchema": EVENT}}}}


def create_app(gateway: Gateway) -> FastAPI:
    """Create the ASGI application. The gateway's client must stay open, on the same event loop, while it serves."""
    app = FastAPI(title="DSD gateway", docs_url=None, redoc_url=None, responses=ERRORS)
    readiness = Readiness(gateway.client, gateway.metrics)
    app.include_router(_open_routes(readiness))
    app.include_router(page.routes())
    keys = gateway.config.keys
    app.include_router(_protected_routes(gateway), dependencies=_key_required(keys))
    if gateway.config.cors_origins:
        app.add_middleware(
            CORSMiddleware,
            allow_origins=[origin.lower() for origin in gateway.config.cors_origins],  # browsers send lower case
            allow_methods=["GET", "POST", "DELETE"],
            allow_headers=["*"],
            expose_headers=["X-Request-Id", "Retry-After"],
        )
    app.add_middleware(Edge, metrics=gateway.metrics, only_loopback_names=not keys)
    _add_error_handlers(app)
    return app


# -- routes --------------------------------------------------------------------------------------------------------------


def _open_routes(readiness: Readiness) -> APIRouter:
    """Return the liveness and readiness routes, which need no API key and expose no user data."""
    routes = APIRouter()

    @routes.get("/health")
    async def health() -> dict[str, str]:
        """Report that the gateway process is alive."""
        return {"status": "ok"}

    @routes.get("/ready")
    async def ready() -> dict[str, str]:
        """Report whether the swarm can generate tokens, judged by recent traffic or a one-token probe."""
        await readiness.check()
        return {"status": "ready"}

    return routes


def _protected_routes(gateway: Gateway) -> APIRouter:
    """Return the routes that require an API key if any is configured."""
    routes = APIRouter()
    positions = gateway.client.target.shape.max_positions
    known = {
        name: Model(id=name, object="model", created=0, owned_by="dsd", max_model_len=positions) for name in gateway.models
    }

    @routes.get("/v1/models")
    async def models() -> Models:
        return {"object": "list", "data": list(known.values())}

    @routes.get("/v1/models/{name:path}")
    async def one_model(name: str) -> Model:
        gateway.require_model(name)
        return known[name]

    @routes.post("/v1/chat/completions", response_model=ChatCompletion, responses=STREAM)
    async def chat_completions(body: ChatRequest, request: Request) -> Any:
        return await _complete(gateway, request, *await gateway.chat(body, _caller(request)), is_stream=body.stream)

    @routes.post("/v1/completions", response_model=Completion, responses=STREAM)
    async def completions(body: CompletionRequest, request: Request) -> Any:
        return await _complete(gateway, request, *await gateway.completion(body, _caller(request)), is_stream=body.stream)

    @routes.post("/v1/responses", response_model=ResponseBody, responses=STREAM)
    async def responses(body: ResponseRequest, request: Request) -> Any:
        return await _complete(gateway, request, *await gateway.response(body, _caller(request)), is_stream=body.stream)

    @routes.get("/v1/responses/{response_id}", response_model=ResponseBody)
    async def one_response(response_id: str, request: Request) -> Any:
        return JSONResponse(gateway.remembered.find(_caller(request), response_id).body)

    @routes.delete("/v1/responses/{response_id}")
    async def forget_response(response_id: str, request: Request) -> ForgottenResponse:
        gateway.remembered.drop(_caller(request), response_id)
        return {"id": response_id, "object": "response", "deleted": True}

    @routes.get("/v1/dsd/swarm")
    async def swarm() -> SwarmView:
        """List the peers and the layers that they serve. Unknown values are null."""
        return await swarm_view(gateway)

    @routes.get("/metrics", response_class=Response, responses={200: {"content": {"text/plain": {}}}})
    async def metrics() -> Response:
        """Return the gateway's metrics in the Prometheus text format."""
        return Response(gateway.metrics.exposition(), media_type=PROMETHEUS)

    return routes


async def _complete(
    gateway: Gateway, request: Request, question: GenerationRequest, form: ResponseWriter, *, is_stream: bool | None
) -> Any:
    """Return a JSON response or an event stream.

    A stream's first event is awaited here, so that an early error still gets its own HTTP status.
    """
    now = asyncio.get_running_loop().time()
    if not is_stream:
        return JSONResponse(await while_connected(request.receive, gateway.whole(question, form, now)))
    events = gateway.stream(question, form, now)
    try:
        first = await while_connected(request.receive, anext(events))
    except BaseException:
        await events.aclose()
        raise
    return EventStream(first, events)


class EventStream(Response):
    """A response of server-sent events. Its completions are cancelled as soon as it ends for any reason."""

    media_type = "text/event-stream"

    def __init__(self, first: bytes, events: AsyncGenerator[bytes, None]) -> None:
        super().__init__(headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"})
        del self.headers["Content-Length"]
        self._first = first
        self._events = events

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with suppress(ClientDisconnect):
            await while_connected(receive, self._send(send))

    async def _send(self, send: Send) -> None:
        async with aclosing(self._events):
            await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
            await send({"type": "http.response.body", "body": self._first, "more_body": True})
            async for event in self._events:
                await send({"type": "http.response.body", "body": event, "more_body": True})
            await send({"type": "http.response.body", "body": b"", "more_body": False})


# -- authentication --------------------------------------------------------------------------------------------------------


def _caller(request: Request) -> str:
    """Return the caller id of the request's API key. Without keys, all requests share the id ""."""
    return getattr(request.state, "caller", "")


def _key_required(keys: Keys) -> list[Any]:
    if not keys:
        return []
    bearer = HTTPBearer(auto_error=False)

    async def require_key(
        request: Request, credentials: Annotated[HTTPAuthorizationCredentials | None, Depends(bearer)]
    ) -> None:
        caller = keys.caller(credentials.credentials) if credentials is not None else None
        if caller is None:
            raise Unauthorised("the API key is missing or wrong; send `Authorization: Bearer KEY` with this gateway's key")
        request.state.caller = caller

    return [Depends(require_key)]


# -- errors ----------------------------------------------------------------------------------------------------------------


def _add_error_handlers(app: FastAPI) -> None:
    """Register exception handlers that return every error in OpenAI's format."""

    @app.exception_handler(DsdError)
    async def on_dsd_error(_: Request, error: DsdError) -> Response:
        return respond(failure_of(error))

    @app.exception_handler(RequestValidationError)
    async def on_invalid_body(_: Request, error: RequestValidationError) -> Response:
        return respond(invalid_body(list(error.errors())))

    @app.exception_handler(HTTPException)
    async def on_http_error(_: Request, error: HTTPException) -> Response:
        message = "there is nothing at this path; a base URL ends in /v1" if error.status_code == 404 else str(error.detail)
        return respond(failure(error.status_code, message, headers=error.headers))

    @app.exception_handler(ClientDisconnect)
    async def on_disconnect(_: Request, error: ClientDisconnect) -> Response:
        return Response(status_code=CLIENT_CLOSED_REQUEST)

    @app.exception_handler(Exception)
    async def on_unexpected_error(_: Request, error: Exception) -> Response:
        return respond(failure(500, "the gateway failed; its log says why"))
