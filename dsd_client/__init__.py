"""The Python SDK for a DSD swarm, and the `dsd-client` command built on it.

Everything but the errors is imported lazily to keep `--help` fast.
"""

from typing import TYPE_CHECKING, Any

from dsd_core.errors import (
    AddressInUse,
    DsdError,
    InvalidSpan,
    InvalidWeights,
    ModelNotFound,
    ModelUnavailable,
    NoPeers,
    NotCovered,
    OutOfCapacity,
    PeerLost,
    ProcessFailed,
    PromptTooLong,
    ProtocolError,
    Refused,
    StorageFull,
    TimedOut,
    UnsoundLibrary,
    UnsupportedModel,
    UsageError,
    VocabularyMismatch,
)

if TYPE_CHECKING:
    from dsd_client.chat.chat_answer import Call as Call
    from dsd_client.chat.chat_answer import CallDelta as CallDelta
    from dsd_client.chat.chat_answer import ChatAnswer as ChatAnswer
    from dsd_client.chat.chat_answer import ChatChunk as ChatChunk
    from dsd_client.client import Client as Client
    from dsd_client.embeddings.results import RankedDocument as RankedDocument
    from dsd_client.images.files import image_part as image_part
    from dsd_client.results import Chunk as Chunk
    from dsd_client.results import PromptScores as PromptScores
    from dsd_client.results import PromptToken as PromptToken
    from dsd_client.results import Result as Result
    from dsd_client.results import Stats as Stats
    from dsd_client.results import Token as Token
    from dsd_client.sync_client import SyncClient as SyncClient
    from dsd_core.decoding.choice.sampling import SamplingParams as SamplingParams
    from dsd_core.decoding.events import FinishReason as FinishReason
    from dsd_core.decoding.events import Origin as Origin

    __version__: str

_HOMES = {
    "Call": "dsd_client.chat.chat_answer",
    "CallDelta": "dsd_client.chat.chat_answer",
    "ChatAnswer": "dsd_client.chat.chat_answer",
    "ChatChunk": "dsd_client.chat.chat_answer",
    "Client": "dsd_client.client",
    "RankedDocument": "dsd_client.embeddings.results",
    "image_part": "dsd_client.images.files",
    "Chunk": "dsd_client.results",
    "PromptScores": "dsd_client.results",
    "PromptToken": "dsd_client.results",
    "Result": "dsd_client.results",
    "Stats": "dsd_client.results",
    "Token": "dsd_client.results",
    "SyncClient": "dsd_client.sync_client",
    "SamplingParams": "dsd_core.decoding.choice.sampling",
    "FinishReason": "dsd_core.decoding.events",
    "Origin": "dsd_core.decoding.events",
}

__all__ = [
    "AddressInUse",
    "Call",
    "CallDelta",
    "ChatAnswer",
    "ChatChunk",
    "Chunk",
    "Client",
    "DsdError",
    "FinishReason",
    "InvalidSpan",
    "InvalidWeights",
    "ModelNotFound",
    "ModelUnavailable",
    "NoPeers",
    "NotCovered",
    "Origin",
    "OutOfCapacity",
    "PeerLost",
    "ProcessFailed",
    "PromptScores",
    "PromptToken",
    "PromptTooLong",
    "ProtocolError",
    "RankedDocument",
    "Refused",
    "Result",
    "SamplingParams",
    "Stats",
    "StorageFull",
    "SyncClient",
    "TimedOut",
    "Token",
    "UnsoundLibrary",
    "UnsupportedModel",
    "UsageError",
    "VocabularyMismatch",
    "__version__",
    "image_part",
]


def __getattr__(name: str) -> Any:
    if name == "__version__":
        from importlib.metadata import version

        return version("dsd")
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(_HOMES[name]), name)
