"""The Python SDK for a DSD swarm, the HTTP gateway, and the `dsd-client` command.

A folder imports only the folders on the lines below its own:

    cli/                       the commands, the terminal and the benchmark
    gateway/, sdk/             the HTTP APIs with the web page, and the public Python API
    chat_store/, embeddings/   saved chats, and embedding models on this machine
    chat/                      renders messages to a prompt, and runs a turn
    swarm/                     peers, sessions, failover and drafters
    processing/                the tokenizer, images and the output parsers

Start at `sdk/client.py`. Everything but the errors is imported lazily to keep `--help` fast.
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
    PluginFailed,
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
from dsd_core.release import RELEASE

__version__ = RELEASE

if TYPE_CHECKING:
    from dsd_client.embeddings.results import RankedDocument as RankedDocument
    from dsd_client.processing.images.files import image_part as image_part
    from dsd_client.processing.message_types import ContentPart as ContentPart
    from dsd_client.processing.message_types import Message as Message
    from dsd_client.processing.message_types import Tool as Tool
    from dsd_client.processing.message_types import ToolCall as ToolCall
    from dsd_client.processing.message_types import ToolDefinition as ToolDefinition
    from dsd_client.processing.results import Chunk as Chunk
    from dsd_client.processing.results import DraftRecord as DraftRecord
    from dsd_client.processing.results import PromptScores as PromptScores
    from dsd_client.processing.results import PromptToken as PromptToken
    from dsd_client.processing.results import Result as Result
    from dsd_client.processing.results import Stats as Stats
    from dsd_client.processing.results import Token as Token
    from dsd_client.processing.results import Usage as Usage
    from dsd_client.sdk.chat_answer import Call as Call
    from dsd_client.sdk.chat_answer import CallDelta as CallDelta
    from dsd_client.sdk.chat_answer import ChatAnswer as ChatAnswer
    from dsd_client.sdk.chat_answer import ChatChunk as ChatChunk
    from dsd_client.sdk.client import Client as Client
    from dsd_client.sdk.history import History as History
    from dsd_client.sdk.streams import ChatStream as ChatStream
    from dsd_client.sdk.streams import CompletionStream as CompletionStream
    from dsd_client.sdk.streams import Stream as Stream
    from dsd_client.sdk.sync_client import SyncChatStream as SyncChatStream
    from dsd_client.sdk.sync_client import SyncClient as SyncClient
    from dsd_client.sdk.sync_client import SyncCompletionStream as SyncCompletionStream
    from dsd_client.sdk.sync_client import SyncStream as SyncStream
    from dsd_client.sdk.tool_loop import ReasoningEffort as ReasoningEffort
    from dsd_client.swarm.peers.peer_view import PeerView as PeerView
    from dsd_core.speculation.acceptance.fates import Fate as Fate
    from dsd_core.speculation.acceptance.protocols import AcceptanceRule as AcceptanceRule
    from dsd_core.speculation.acceptance.protocols import ImportanceSignal as ImportanceSignal
    from dsd_core.speculation.acceptance.protocols import VerifiedDraft as VerifiedDraft
    from dsd_core.speculation.drafting.contexts import Contexts as Contexts
    from dsd_core.speculation.drafting.contexts import Drafter as Drafter
    from dsd_core.speculation.events import DraftedToken as DraftedToken
    from dsd_core.speculation.events import FinishReason as FinishReason
    from dsd_core.speculation.events import Origin as Origin
    from dsd_core.speculation.frames import Candidate as Candidate
    from dsd_core.speculation.ids import TokenId as TokenId
    from dsd_core.speculation.sampling.sampling import SamplingParams as SamplingParams

_HOMES = {
    "Call": "dsd_client.sdk.chat_answer",
    "CallDelta": "dsd_client.sdk.chat_answer",
    "ChatAnswer": "dsd_client.sdk.chat_answer",
    "ChatChunk": "dsd_client.sdk.chat_answer",
    "RankedDocument": "dsd_client.embeddings.results",
    "image_part": "dsd_client.processing.images.files",
    "ContentPart": "dsd_client.processing.message_types",
    "Message": "dsd_client.processing.message_types",
    "Tool": "dsd_client.processing.message_types",
    "ToolCall": "dsd_client.processing.message_types",
    "ToolDefinition": "dsd_client.processing.message_types",
    "PeerView": "dsd_client.swarm.peers.peer_view",
    "Chunk": "dsd_client.processing.results",
    "PromptScores": "dsd_client.processing.results",
    "PromptToken": "dsd_client.processing.results",
    "Result": "dsd_client.processing.results",
    "Stats": "dsd_client.processing.results",
    "Token": "dsd_client.processing.results",
    "Usage": "dsd_client.processing.results",
    "ReasoningEffort": "dsd_client.sdk.tool_loop",
    "Client": "dsd_client.sdk.client",
    "History": "dsd_client.sdk.history",
    "ChatStream": "dsd_client.sdk.streams",
    "CompletionStream": "dsd_client.sdk.streams",
    "Stream": "dsd_client.sdk.streams",
    "SyncChatStream": "dsd_client.sdk.sync_client",
    "SyncClient": "dsd_client.sdk.sync_client",
    "SyncCompletionStream": "dsd_client.sdk.sync_client",
    "SyncStream": "dsd_client.sdk.sync_client",
    "SamplingParams": "dsd_core.speculation.sampling.sampling",
    "FinishReason": "dsd_core.speculation.events",
    "Origin": "dsd_core.speculation.events",
    "AcceptanceRule": "dsd_core.speculation.acceptance.protocols",
    "ImportanceSignal": "dsd_core.speculation.acceptance.protocols",
    "VerifiedDraft": "dsd_core.speculation.acceptance.protocols",
    "Fate": "dsd_core.speculation.acceptance.fates",
    "Drafter": "dsd_core.speculation.drafting.contexts",
    "Contexts": "dsd_core.speculation.drafting.contexts",
    "DraftedToken": "dsd_core.speculation.events",
    "Candidate": "dsd_core.speculation.frames",
    "TokenId": "dsd_core.speculation.ids",
    "DraftRecord": "dsd_client.processing.results",
}

__all__ = [
    "AcceptanceRule",
    "AddressInUse",
    "Call",
    "CallDelta",
    "Candidate",
    "ChatAnswer",
    "ChatChunk",
    "ChatStream",
    "Chunk",
    "Client",
    "CompletionStream",
    "ContentPart",
    "Contexts",
    "DraftRecord",
    "DraftedToken",
    "Drafter",
    "DsdError",
    "Fate",
    "FinishReason",
    "History",
    "ImportanceSignal",
    "InvalidSpan",
    "InvalidWeights",
    "Message",
    "ModelNotFound",
    "ModelUnavailable",
    "NoPeers",
    "NotCovered",
    "Origin",
    "OutOfCapacity",
    "PeerLost",
    "PeerView",
    "PluginFailed",
    "ProcessFailed",
    "PromptScores",
    "PromptToken",
    "PromptTooLong",
    "ProtocolError",
    "RankedDocument",
    "ReasoningEffort",
    "Refused",
    "Result",
    "SamplingParams",
    "Stats",
    "StorageFull",
    "Stream",
    "SyncChatStream",
    "SyncClient",
    "SyncCompletionStream",
    "SyncStream",
    "TimedOut",
    "Token",
    "TokenId",
    "Tool",
    "ToolCall",
    "ToolDefinition",
    "UnsoundLibrary",
    "UnsupportedModel",
    "Usage",
    "UsageError",
    "VerifiedDraft",
    "VocabularyMismatch",
    "__version__",
    "image_part",
]


def _load(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(_HOMES[name]), name)


if not TYPE_CHECKING:  # A type checker that saw it would accept any name.
    __getattr__ = _load
