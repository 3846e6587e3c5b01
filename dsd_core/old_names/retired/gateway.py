"""Released methods of the gateway's classes, in terms of the API folders that now do their work.

They find those by name, because `dsd_core` does not import `dsd_client`.
"""

from pkgutil import resolve_name
from typing import Any


async def chat(self: Any, request: Any, caller: str = "") -> Any:
    """Return the tokenised request and the writer for a `ChatRequest` to this `Gateway`."""
    return await resolve_name("dsd_client.gateway.openai.routes:translate_chat")(self, request, caller)


async def completion(self: Any, request: Any, caller: str = "") -> Any:
    """Return the tokenised request and the writer for a `CompletionRequest` to this `Gateway`."""
    return await resolve_name("dsd_client.gateway.openai.routes:translate_completion")(self, request, caller)


async def response(self: Any, request: Any, caller: str = "") -> Any:
    """Return the tokenised request and the writer for a `ResponseRequest` to this `Gateway`."""
    return await resolve_name("dsd_client.gateway.openai_responses.routes:translate_response")(self, request, caller)


def as_chat(self: Any, items: Any) -> Any:
    """Return the `ChatRequest` that is equivalent to this `ResponseRequest` with the conversation `items`."""
    chat_request = resolve_name("dsd_client.gateway.openai.requests:ChatRequest")
    request = self.as_inference(items)
    tools = request.prompt.tools
    named = [{"type": "function", "function": {"name": tool.function.name}} for tool in tools.tools]
    allowed = {"type": "allowed_tools", "allowed_tools": {"mode": "required" if tools.required else "auto", "tools": named}}
    fields = {name: getattr(self, name) for name in chat_request.model_fields.keys() & type(self).model_fields.keys()}
    fields |= {
        "messages": request.prompt.messages,
        "tools": list(tools.told),
        "tool_choice": self.tool_choice if isinstance(self.tool_choice, str | None) else allowed if named else "none",
        "response_format": None if request.schema is None else {"type": "json_schema", "schema": request.schema},
        "max_completion_tokens": request.max_tokens,
        "logprobs": request.logprobs is not None,
        "top_logprobs": request.logprobs,
        "dsd": self.dsd.model_dump(exclude_unset=True) if self.dsd else {},
    }
    return chat_request.model_validate(fields)


def name_of(self: Any, param: str | None) -> str | None:
    """Translate the name of a chat request's field to that of this `ResponseRequest`."""
    return {"messages": "input", "response_format": "text.format"}.get((param or "").partition(".")[0], param)
