"""Ollama's error format."""

from starlette.types import Scope
from typing_extensions import TypedDict

from dsd_client.gateway.protocol.errors import Failure


class OllamaError(TypedDict):
    error: str


def is_ollama_request(scope: Scope) -> bool:
    return bool(scope["path"].startswith("/api/"))


def ollama_error(failure: Failure) -> OllamaError:
    """Convert an error. The format has no `param`, so the message starts with the field's name."""
    error = failure.body["error"]
    message, param = error["message"], error["param"]
    if error["code"] == "model_not_found":
        return {"error": f"model not found: {message}"}  # Clients look for these words.
    return {"error": f"{param}: {message}" if param and not message.startswith(param) else message}
