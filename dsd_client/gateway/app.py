"""The gateway's FastAPI application: the routes of all APIs, authentication and error handlers."""

from functools import partial
from json import JSONDecodeError
from typing import Any
from urllib.parse import quote
from weakref import WeakSet

from fastapi import APIRouter, Depends, FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.security import APIKeyHeader, HTTPBearer
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from dsd_client.gateway.anthropic.routes import anthropic_routes
from dsd_client.gateway.auth.accounts import account_caller
from dsd_client.gateway.auth.keys import WRONG_KEY, Keys
from dsd_client.gateway.auth.origins import Cors, Origins
from dsd_client.gateway.auth.owner import OwnerKey
from dsd_client.gateway.chats.deleted_chats import DeletedChats
from dsd_client.gateway.chats.person_chats import PageChats
from dsd_client.gateway.chats.routes import chat_routes
from dsd_client.gateway.controls import machine
from dsd_client.gateway.controls.access import NotOwner, controls_access
from dsd_client.gateway.embeddings.routes import embedding_routes
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.backlog import RequestBacklog
from dsd_client.gateway.http.edge import Edge, Refusal
from dsd_client.gateway.http.embedding_memory import EmbeddingAdmission, MemoryBudget
from dsd_client.gateway.http.endpoint import error_responses
from dsd_client.gateway.http.large_bodies import LargeBodies
from dsd_client.gateway.http.owners_apps import OwnersApps
from dsd_client.gateway.llama_cpp.routes import llama_cpp_routes
from dsd_client.gateway.llama_cpp.tokenization import tokenization_routes
from dsd_client.gateway.monitoring.readiness import Readiness
from dsd_client.gateway.monitoring.swarm_view import SwarmView, swarm_view
from dsd_client.gateway.ollama.routes import ollama_routes
from dsd_client.gateway.openai.routes import openai_routes
from dsd_client.gateway.openai_responses.routes import responses_routes
from dsd_client.gateway.openai_responses.store import ResponseStore
from dsd_client.gateway.protocol.errors import ErrorBody, Failure, Unauthorised, failure, failure_of, invalid_body
from dsd_client.gateway.web import page
from dsd_client.gateway.web.documents import document_routes
from dsd_client.gateway.web.expulsion import expulsion_check
from dsd_core.errors import DsdError
from dsd_core.system.written_text import describe_fault

CLIENT_CLOSED_REQUEST = 499
"""nginx's status code for a client that disconnected. It appears only in the gateway's metrics."""
PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"
ERRORS = error_responses(ErrorBody)
ALTERNATIVES = {
    ("/embed", "/v1/embed", "/v2/embed"): "embeddings are at POST /v1/embeddings, in OpenAI's format",
}
"""The advice for each unsupported route of other servers, by path prefix."""


class AppState:
    """The state that the applications on a gateway's two ports share. `server.serve` opens and closes it."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.responses = ResponseStore()
        self.embedding_memory = MemoryBudget()
        self.deleted_chats = DeletedChats(gateway.router.pool, gateway.client_config)
        self.chats = PageChats(gateway.config.data_dir, self.deleted_chats.add)


def create_app(state: AppState, paired_key: str | None = None) -> FastAPI:
    """Create the ASGI application. The gateway's client must stay open, on the same event loop, while it serves.

    With `paired_key` it is the one for paired devices, which takes only that key, and lacks the owner's controls.
    """
    # The server's URL is relative to the schema's, so that it holds under a proxy's sub-path.
    app = FastAPI(title="DSD gateway", servers=[{"url": "."}], docs_url=None, redoc_url=None, responses=ERRORS)
    gateway = state.gateway
    config = gateway.config
    app.include_router(_open_routes(Readiness(gateway)))
    app.include_router(page.routes())
    keys = Keys([paired_key]) if paired_key else config.keys
    large_bodies = Depends(LargeBodies(gateway))
    authentication = _key_required(keys) if keys else _account_identified(config.owner_key)
    authentication.append(Depends(expulsion_check(gateway)))
    if not paired_key:
        authentication.append(Depends(OwnersApps(config.owner_key, config.api_key)))
    backlog = RequestBacklog(gateway.admission)
    responses = partial(responses_routes, store=state.responses)
    apis = (openai_routes, responses, anthropic_routes, ollama_routes, llama_cpp_routes, tokenization_routes)
    for routes in (*apis, embedding_routes, document_routes, partial(_monitoring_routes, is_owner=not paired_key)):
        app.include_router(routes(gateway), dependencies=[*authentication, Depends(backlog), large_bodies])
    app.state.guests = WeakSet()
    app.include_router(chat_routes(gateway, state.chats, backlog, app.state.guests), dependencies=authentication)
    app.add_middleware(EmbeddingAdmission, budget=state.embedding_memory, keys=keys)
    if config.controls is not None and not paired_key:
        access = controls_access(config.owner_key, config.api_key, config.keys)
        app.include_router(machine.routes(config.controls, access, config.owner_key, lambda: gateway.router.records))
    origins = Origins(config.cors_origins)
    app.add_middleware(Cors, origins=origins, closed_prefix=machine.PREFIX)
    app.add_middleware(Edge, metrics=gateway.metrics, keys=keys, origins=origins)
    _add_error_handlers(app)
    return app


# -- routes --------------------------------------------------------------------------------------------------------------


def _open_routes(readiness: Readiness) -> APIRouter:
    """Return the liveness and readiness routes, which need no API key and expose no user data."""
    routes = APIRouter()

    @routes.get("/health")
    @routes.get("/v1/health")
    async def health() -> dict[str, str]:
        """Report that the gateway process is alive."""
        return {"status": "ok"}

    @routes.get("/ready")
    async def ready() -> dict[str, str]:
        """Report whether the swarm can generate tokens, judged by recent traffic or the stages' health checks."""
        await readiness.check()
        return {"status": "ready"}

    return routes


def _monitoring_routes(gateway: Gateway, *, is_owner: bool) -> APIRouter:
    routes = APIRouter()

    @routes.get("/v1/dsd/swarm")
    async def swarm(model: str | None = None) -> SwarmView:
        """List the peers of a model and the layers that they serve. Unknown values are null."""
        view = await swarm_view(gateway, model)
        view["has_controls"] &= is_owner
        view["is_paired"] = not is_owner
        return view

    @routes.get("/metrics", response_class=Response, responses={200: {"content": {"text/plain": {}}}})
    async def metrics() -> Response:
        """Return the gateway's metrics in the Prometheus text format."""
        return Response(gateway.metrics.exposition(), media_type=PROMETHEUS)

    return routes


# -- authentication --------------------------------------------------------------------------------------------------------


def _account_identified(owner_key: OwnerKey) -> list[Any]:
    async def identify(request: Request) -> None:
        request.state.caller = await account_caller(request, owner_key)

    return [Depends(identify)]


def _key_required(keys: Keys) -> list[Any]:
    bearer, header = HTTPBearer(auto_error=False), APIKeyHeader(name="x-api-key", auto_error=False)

    async def require_key(request: Request) -> None:
        if (caller := keys.caller_in(request.headers)) is None:
            raise Unauthorised(WRONG_KEY)
        request.state.caller = request.state.sender = caller

    return [Depends(bearer), Depends(header), Depends(require_key)]  # The first two describe the headers in the schema.


# -- errors ----------------------------------------------------------------------------------------------------------------


def _add_error_handlers(app: FastAPI) -> None:
    """Register exception handlers that return every error in the format of the request's API."""

    @app.exception_handler(DsdError)
    async def on_dsd_error(_: Request, error: DsdError) -> Response:
        return Refusal(failure_of(error))

    @app.exception_handler(RequestValidationError)
    async def on_invalid_body(_: Request, error: RequestValidationError) -> Response:
        return Refusal(_unreadable_body(error.__cause__) or invalid_body(list(error.errors())))

    @app.exception_handler(HTTPException)
    async def on_http_error(request: Request, error: HTTPException) -> Response:
        if unreadable := _unreadable_body(error.__cause__):
            return Refusal(unreadable)
        message = _not_offered(request) if error.status_code == 404 else str(error.detail)
        code = "invalid_api_key" if error.status_code == 401 else None
        return Refusal(failure(error.status_code, message, code=code, headers=error.headers))

    @app.exception_handler(NotOwner)
    async def on_not_owner(_: Request, error: NotOwner) -> Response:
        return Refusal(failure(error.status_code, error.detail, code="not_owner"))

    @app.exception_handler(ClientDisconnect)
    async def on_disconnect(_: Request, error: ClientDisconnect) -> Response:
        return Response(status_code=CLIENT_CLOSED_REQUEST)

    @app.exception_handler(Exception)
    async def on_unexpected_error(_: Request, error: Exception) -> Response:
        return Refusal(failure(500, "the gateway failed; its log says why"))


def _unreadable_body(cause: BaseException | None) -> Failure | None:
    """Return the refusal of a body that FastAPI could not parse, whose own error has neither the reason nor the place."""
    if not isinstance(cause, UnicodeDecodeError | JSONDecodeError | RecursionError):
        return None
    remedy = "send a JSON object in UTF-8, with Content-Type: application/json"
    return failure(400, f"the body cannot be read: {describe_fault(cause)}; {remedy}", code="invalid_json")


def _not_offered(request: Request) -> str:
    path = request.scope["path"]
    advice = next((text for starts, text in ALTERNATIVES.items() if path.startswith(starts)), "/openapi.json lists its routes")
    return f"this gateway does not offer {request.method} {quote(path[:100])}; {advice}"
