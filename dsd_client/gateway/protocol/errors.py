"""Maps DSD errors to an HTTP status, a type, and the offending field if there is one."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import ceil
from typing import Any, NotRequired

from typing_extensions import TypedDict

from dsd_client.chat.messages import InvalidRequest
from dsd_core.errors import (
    DsdError,
    Fault,
    ModelNotFound,
    NoPeers,
    OutOfCapacity,
    PromptTooLong,
    Refused,
    StorageFull,
    TimedOut,
    UsageError,
)

RETRY_SECONDS = 2
"""The Retry-After value of a 503 response, in seconds: the swarm may have recovered by then."""
REMEDIES = {"missing": "add it", "too_long": "send fewer", "too_short": "send at least one", "string_too_long": "shorten it"}
"""The remedy for a validation error that names none, by pydantic's type."""


class ErrorDetail(TypedDict):
    message: str
    type: str
    param: str | None
    code: str | None
    longer_context: NotRequired[str]


class ErrorBody(TypedDict):
    error: ErrorDetail


class Unauthorised(Refused):
    """The request has no valid API key."""

    fault = Fault.USER


class NotReady(NoPeers):
    """The gateway has no pipeline for the model yet: it was started with --wait, or the swarm is switching."""


class NotStored(InvalidRequest):
    """A stored response or item is unknown, expired, or another caller's. The error does not reveal which."""


@dataclass(frozen=True, slots=True)
class Failure:
    """An error, ready to be sent as a response or as a stream event. `body` has OpenAI's format, from which others derive."""

    status: int
    body: ErrorBody
    headers: Mapping[str, str]
    cause: DsdError | None = None

    @property
    def reason(self) -> str:
        """The status, error code and field name, for logging. It contains no prompt text."""
        error = self.body["error"]
        return ", ".join(str(part) for part in (self.status, error["code"] or error["type"], error["param"]) if part)


def failure_of(error: DsdError) -> Failure:
    """Convert a DsdError to an HTTP error. Its message, which gives the cause and the remedy, is kept."""
    status = _status(error)
    converted = failure(status, str(error), param=_param(error), code=_code(error), headers=_headers(error, status))
    if isinstance(error, PromptTooLong) and error.longer_context:
        converted.body["error"]["longer_context"] = error.longer_context
    return replace(converted, cause=error)


def failure(
    status: int,
    message: str,
    *,
    param: str | None = None,
    code: str | None = None,
    headers: Mapping[str, str] | None = None,
) -> Failure:
    detail = {"message": message, "type": _type(status), "param": param, "code": code}
    return Failure(status, {"error": detail}, headers or {})  # type: ignore[typeddict-item]


def _status(error: DsdError) -> int:
    match error:
        case Unauthorised():
            return 401
        case ModelNotFound() | NotStored():
            return 404
        case PromptTooLong():
            return 400
        case OutOfCapacity():  # A 429 promises that waiting helps. Without a retry hint, the swarm has to change.
            return 503 if error.retry_after is None else 429
        case TimedOut():
            return 504
        case StorageFull():
            return 507
        case _ if error.fault is Fault.USER:
            return 400
        case _ if error.fault is Fault.PEER:
            return 503
        case _:
            return 500


def _type(status: int) -> str:
    match status:
        case 401:
            return "authentication_error"
        case 404:
            return "not_found_error"
        case 429:
            return "rate_limit_error"
        case _:
            return "invalid_request_error" if status < 500 else "server_error"


def _code(error: DsdError) -> str | None:
    match error:
        case Unauthorised():
            return "invalid_api_key"
        case PromptTooLong():
            return "context_length_exceeded"
        case NotStored():
            return "not_remembered"
        case InvalidRequest() | UsageError():
            return "invalid_value"
        case _:
            return type(error).code


def _param(error: DsdError) -> str | None:
    match error:
        case InvalidRequest():
            return error.param
        case ModelNotFound():
            return "model"
        case _:
            return None


def _headers(error: DsdError, status: int) -> dict[str, str]:
    match error:
        case OutOfCapacity() if error.retry_after is not None:
            return {"Retry-After": str(max(1, ceil(error.retry_after)))}
        case Unauthorised():
            return {"WWW-Authenticate": "Bearer"}
        case _:
            return {"Retry-After": str(RETRY_SECONDS)} if status == 503 else {}


def invalid_body(errors: list[Any]) -> Failure:
    """Convert the most relevant pydantic validation error to a 400 error, without echoing the invalid value."""
    first = min(errors, key=_relevance)
    if first["type"] == "json_invalid" or (first["type"], len(first["loc"])) == ("model_attributes_type", 1):
        return failure(400, "the body is not a JSON object; send one, with Content-Type: application/json", code="invalid_json")
    place = [str(part) for part in first["loc"][1:] if not _is_a_type(part)]
    context = first.get("ctx", {})
    param = context.get("name") or ".".join(place) or None
    code = first["type"] if first["type"] == "unsupported_parameter" else "invalid_value"
    message = first["msg"] if first["type"] == "unsupported_parameter" else f"{param or 'the request'}: {first['msg']}"
    if "; " not in message:
        message += f"; {REMEDIES.get(first['type'], 'correct it')}"
    return failure(400, message, param=param, code=code)


def _relevance(error: Any) -> tuple[bool, int]:
    """Rank a union's errors so that the intended member comes first: type mismatches last, and deeper paths first."""
    return error["type"].endswith("_type"), -len(error["loc"])


def _is_a_type(part: object) -> bool:
    """Return whether a part of a pydantic error path names a union member rather than a field."""
    return (isinstance(part, str) and not re.fullmatch(r"[a-z_0-9]+", part)) or part == "str"
