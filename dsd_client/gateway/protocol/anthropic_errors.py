"""Anthropic's error format."""

from typing import Literal

from starlette.datastructures import Headers
from starlette.types import Scope
from typing_extensions import TypedDict

from dsd_client.gateway.protocol.errors import Failure
from dsd_core.errors import PromptTooLong

TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    500: "api_error",
    503: "overloaded_error",
    504: "timeout_error",
    507: "api_error",
}
"""The error type of each HTTP status. All others are an `invalid_request_error`."""


class AnthropicErrorDetail(TypedDict):
    type: str
    message: str


class AnthropicError(TypedDict):
    type: Literal["error"]
    error: AnthropicErrorDetail


def is_anthropic_request(scope: Scope) -> bool:
    """Return whether a request is for the Messages API, or comes from one of Anthropic's clients."""
    return scope["path"].split("/")[1:3] == ["v1", "messages"] or "anthropic-version" in Headers(scope=scope)


def error_body(failure: Failure) -> AnthropicError:
    """Convert an error. The format has no `param`, so the message starts with the field's name."""
    error = failure.body["error"]
    message, param = error["message"], error["param"]
    if isinstance(failure.cause, PromptTooLong):
        message = _too_long(failure.cause)
    elif param and not message.startswith(param):
        message = f"{param}: {message}"
    return {"type": "error", "error": {"type": TYPES.get(failure.status, "invalid_request_error"), "message": message}}


def _too_long(error: PromptTooLong) -> str:
    """Word the error as Anthropic does. Agents compact their history when they read it, by the difference of the numbers."""
    if error.prompt_tokens is None or error.limit is None:
        return f"prompt is too long: {error}"
    # A prompt that fills the context exactly is one token too long.
    excess = f"prompt is too long: {error.prompt_tokens} tokens > {min(error.limit, error.prompt_tokens - 1)} maximum"
    return f"{excess}; {error.remedy}" if error.longer_context else excess
