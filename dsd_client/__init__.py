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

from dsd_core.errors import AddressInUse as AddressInUse
from dsd_core.errors import DsdError as DsdError
from dsd_core.errors import InvalidSpan as InvalidSpan
from dsd_core.errors import InvalidWeights as InvalidWeights
from dsd_core.errors import ModelNotFound as ModelNotFound
from dsd_core.errors import ModelUnavailable as ModelUnavailable
from dsd_core.errors import NoPeers as NoPeers
from dsd_core.errors import NotCovered as NotCovered
from dsd_core.errors import OutOfCapacity as OutOfCapacity
from dsd_core.errors import PeerLost as PeerLost
from dsd_core.errors import PluginFailed as PluginFailed
from dsd_core.errors import ProcessFailed as ProcessFailed
from dsd_core.errors import PromptTooLong as PromptTooLong
from dsd_core.errors import ProtocolError as ProtocolError
from dsd_core.errors import Refused as Refused
from dsd_core.errors import StorageFull as StorageFull
from dsd_core.errors import TimedOut as TimedOut
from dsd_core.errors import UnsoundLibrary as UnsoundLibrary
from dsd_core.errors import UnsupportedModel as UnsupportedModel
from dsd_core.errors import UsageError as UsageError
from dsd_core.errors import VocabularyMismatch as VocabularyMismatch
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

_LAZY_EXPORTS = {
    "dsd_client.embeddings.results": ["RankedDocument"],
    "dsd_client.processing.images.files": ["image_part"],
    "dsd_client.processing.message_types": ["ContentPart", "Message", "Tool", "ToolCall", "ToolDefinition"],
    "dsd_client.processing.results": [
        "Chunk", "DraftRecord", "PromptScores", "PromptToken", "Result", "Stats", "Token", "Usage",
    ],
    "dsd_client.sdk.chat_answer": ["Call", "CallDelta", "ChatAnswer", "ChatChunk"],
    "dsd_client.sdk.client": ["Client"],
    "dsd_client.sdk.history": ["History"],
    "dsd_client.sdk.streams": ["ChatStream", "CompletionStream", "Stream"],
    "dsd_client.sdk.sync_client": ["SyncChatStream", "SyncClient", "SyncCompletionStream", "SyncStream"],
    "dsd_client.sdk.tool_loop": ["ReasoningEffort"],
    "dsd_client.swarm.peers.peer_view": ["PeerView"],
    "dsd_core.speculation.acceptance.fates": ["Fate"],
    "dsd_core.speculation.acceptance.protocols": ["AcceptanceRule", "ImportanceSignal", "VerifiedDraft"],
    "dsd_core.speculation.drafting.contexts": ["Contexts", "Drafter"],
    "dsd_core.speculation.events": ["DraftedToken", "FinishReason", "Origin"],
    "dsd_core.speculation.frames": ["Candidate"],
    "dsd_core.speculation.ids": ["TokenId"],
    "dsd_core.speculation.sampling.sampling": ["SamplingParams"],
}
_HOMES = {name: module for module, names in _LAZY_EXPORTS.items() for name in names}


def _load(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(_HOMES[name]), name)


if not TYPE_CHECKING:  # A type checker would accept any name with `__getattr__`, and cannot read a computed `__all__`.
    __getattr__ = _load
    _ERRORS = [name for name, value in list(globals().items()) if isinstance(value, type) and issubclass(value, DsdError)]
    __all__ = sorted([*_ERRORS, *_HOMES, "__version__"])
