"""Encodes server-sent events."""

import json
from collections.abc import Mapping
from typing import Any

KEEP_ALIVE = b": keep-alive\n\n"


def encode_stall(reason: str | None) -> bytes:
    """Encode the comment that says why a stream has stalled, or that it goes on."""
    return b": resumed\n\n" if reason is None else f": waiting: {' '.join(reason.split())}\n\n".encode()


def encode_event(content: Any) -> bytes:
    """Encode `content` as a server-sent event. The JSON is ASCII, because some clients treat U+2028 as a line break."""
    return b"data: " + json.dumps(content, separators=(",", ":")).encode() + b"\n\n"


def encode_typed_event(content: Mapping[str, Any]) -> bytes:
    """Encode an event with its `type` in both the `event:` line and the JSON, because clients differ in which they read."""
    return f"event: {content['type']}\n".encode() + encode_event(content)
