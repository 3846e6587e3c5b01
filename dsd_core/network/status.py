"""Maps DSD errors to and from gRPC statuses: the message is the status text, and its class, code and parts are metadata.

Peers of 0.5.0 and earlier, and gRPC itself, tell some cases apart only in that text. This module alone reads it.
"""

import asyncio
import math
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import grpc
import grpc.aio

from dsd_core import errors
from dsd_core.errors import Code, DsdError, ErrorText, Fault, NoPeers, OutOfCapacity, PeerLost, ProtocolError, Refused, TimedOut
from dsd_core.network.access.control import FORGED
from dsd_core.network.access.swarm_secret import PRIVATE

ERROR_KEY = "dsd-error"
CODE_KEY = "dsd-code"
REMEDY_KEY = "dsd-remedy-bin"
"""The trailing metadata key for the remedy with which the status text ends, in UTF-8."""
RETRY_KEY = "dsd-retry-after"
"""The trailing metadata key for the seconds after which a refused caller may retry."""

MAX_RETRY_SECONDS = 600.0
"""The cap on a peer's retry-after hint, in seconds."""

_STATUSES: dict[type[DsdError], grpc.StatusCode] = {
    OutOfCapacity: grpc.StatusCode.RESOURCE_EXHAUSTED,
    ProtocolError: grpc.StatusCode.INVALID_ARGUMENT,
    PeerLost: grpc.StatusCode.UNAVAILABLE,
    NoPeers: grpc.StatusCode.UNAVAILABLE,
    TimedOut: grpc.StatusCode.DEADLINE_EXCEEDED,
    Refused: grpc.StatusCode.FAILED_PRECONDITION,
}

LOADING = "this node is still loading its layers"
"""The prefix of a loading node's refusal. Earlier releases send it too, so it must not change."""
WAKING = f"{LOADING}, which it had unloaded while idle"
ONLY_RELAYS = "this node only relays"
"""The prefix of the refusal of a node without a model."""

_CODE_BY_PREFIX = {
    WAKING: Code.WAKING,
    LOADING: Code.LOADING,
    ONLY_RELAYS: Code.ONLY_RELAYS,
    PRIVATE: Code.PRIVATE_SWARM,
    FORGED: Code.FORGED_INVITATION,
}
"""The codes that a peer may send, by the words with which released peers send and recognise them."""
_RELEASED_DOWNSTREAM = "stage at"
"""The words that stand for `Code.DOWNSTREAM` in the error of a released peer, which sends no code."""
_OVER_QUOTA = re.compile(r"you may hold (\d{1,19}) bytes [A-Za-z ]+ here, not ([1-9]\d{0,18});")
_UNREACHED = re.compile(r"the (?:stage|peer) at (\S+) (?:cannot be reached|went away)")

_BROKEN_WRITE = "Internal error from Core"
"""gRPC's message for a write that finds the connection gone before the call's status has come."""

_CLASSES: dict[str, type[DsdError]] = {
    kind.__name__: kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, DsdError)
}


async def abort(context: "grpc.aio.ServicerContext[object, object]", error: DsdError) -> None:
    """Abort an RPC with a DSD error. Never returns."""
    code = _STATUSES.get(type(error), grpc.StatusCode.INTERNAL)
    parts = (ERROR_KEY, type(error).__name__), (CODE_KEY, str(error.code)), (REMEDY_KEY, error.remedy.encode(errors="replace"))
    await context.abort(code, str(error), trailing_metadata=(*parts, *_retry_hint(error)))


def error_of(failure: grpc.aio.AioRpcError, peer: str) -> DsdError:
    """Convert a failed RPC to a DSD error, using the class that the peer named, if any.

    Errors that blame the caller become Refused, since another peer may accept the same request.
    """
    metadata = dict(failure.trailing_metadata() or ())
    kind = _CLASSES.get(str(metadata.get(ERROR_KEY)))
    if kind is None:
        return _transport_error(failure, peer)
    details = failure.details() or "the peer gave no reason"
    if CODE_KEY in metadata:
        code = next((code for code in _CODE_BY_PREFIX.values() if code == metadata[CODE_KEY]), None)
        remedy = sent.decode(errors="replace") if isinstance(sent := metadata.get(REMEDY_KEY), bytes) else ""
    else:
        code, remedy = _parts_from_released_peer(details)
    if details.endswith(ending := f"; {remedy}"):
        details = ErrorText(details.removesuffix(ending), remedy)
    if code in (Code.LOADING, Code.WAKING):
        return Refused(f"{peer} is still loading its layers", "try again in a moment, or another node", code=code)
    error = Refused(details, code=code) if code or kind.fault < Fault.PEER else kind(details)
    if isinstance(error, OutOfCapacity):
        error.retry_after = _seconds(metadata.get(RETRY_KEY))
    return error


def _parts_from_released_peer(details: str) -> tuple[Code | None, str]:
    """Return the code and the remedy of an error that came as text alone."""
    return next((code for prefix, code in _CODE_BY_PREFIX.items() if details.startswith(prefix)), None), details.split("; ")[-1]


def tokens_within_quota(error: DsdError, tokens: int) -> int:
    """Return how many of a refused session's `tokens` the peer's quota allows, or 0. The first release tells it only so."""
    quota = _OVER_QUOTA.match(str(error))
    return tokens * int(quota[1]) // int(quota[2]) if quota else 0


def unreached_address(error: DsdError) -> str | None:
    """Return the address that a stage, or this process, says that it cannot reach. Stages tell it only in words."""
    found = _UNREACHED.match(str(error))
    return found[1] if found else None


def downstream_error(failure: grpc.aio.AioRpcError, stage: str) -> DsdError:
    """Convert the failure of a stream to the next `stage`, so that the error names the stage where it arose, and only that."""
    error, metadata = error_of(failure, stage), dict(failure.trailing_metadata() or ())
    is_worded_here = metadata.get(ERROR_KEY) not in _CLASSES or error.code in (Code.LOADING, Code.WAKING)
    is_passed_on = metadata[CODE_KEY] == Code.DOWNSTREAM if CODE_KEY in metadata else _RELEASED_DOWNSTREAM in str(error)
    if not (is_worded_here or is_passed_on):
        error.args = (ErrorText.of(error).after(stage),)
    return error


@contextmanager
def errors_of(peer: str, convert: Callable[[grpc.aio.AioRpcError, str], DsdError] = error_of) -> Iterator[None]:
    """Translate gRPC exceptions from calls to `peer` into DSD errors.

    Closing a channel cancels its calls, so CancelledError becomes PeerLost unless the task itself was cancelled.
    """
    try:
        yield
    except grpc.aio.AioRpcError as failure:
        raise convert(failure, peer) from None
    except asyncio.InvalidStateError:
        raise PeerLost(f"{peer} ended the call") from None
    except grpc.aio.UsageError:
        raise _given_up(peer) from None
    except asyncio.CancelledError:
        if _is_cancelled():
            raise
        raise _given_up(peer) from None


def _given_up(peer: str) -> PeerLost:
    return PeerLost(f"the connection to {peer} was given up")


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _retry_hint(error: DsdError) -> tuple[tuple[str, str], ...]:
    if not isinstance(error, OutOfCapacity) or error.retry_after is None:
        return ()
    return ((RETRY_KEY, f"{error.retry_after:.3f}"),)


def _seconds(hint: str | bytes | None) -> float | None:
    """Parse and cap an untrusted retry-after hint in seconds. Return None if it is invalid."""
    try:
        seconds = float(hint or "")
    except ValueError:
        return None
    return min(seconds, MAX_RETRY_SECONDS) if math.isfinite(seconds) and seconds >= 0 else None


def _transport_error(failure: grpc.aio.AioRpcError, peer: str) -> DsdError:
    match failure.code():
        case grpc.StatusCode.UNAVAILABLE if _is_impostor(failure.details()):
            message = ErrorText(
                f"what answers as {peer} is not the peer that was named", "ask for its address or its token again"
            )
            return Refused(message, code=Code.IMPOSTOR)
        case grpc.StatusCode.UNAVAILABLE:
            return PeerLost(f"{peer} cannot be reached or went away", "check that DSD is running there")
        case grpc.StatusCode.INTERNAL if failure.details() == _BROKEN_WRITE:
            return PeerLost(f"{peer} went away in the middle of a message", "check that DSD is running there")
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return TimedOut(f"{peer} did not answer in time", "it may be overloaded or frozen")
        case grpc.StatusCode.UNIMPLEMENTED:
            return ProtocolError(f"{peer} does not speak this protocol", "run the same release of DSD on all machines")
        case grpc.StatusCode.CANCELLED:
            return PeerLost(f"{peer} ended the call", "check that DSD is running there")
        case grpc.StatusCode.RESOURCE_EXHAUSTED:
            return OutOfCapacity(f"{peer} refuses a message of this size or more calls", "send less")
        case code:
            details = " ".join((failure.details() or "no details").split())
            return Refused(f"{peer} failed with {code.name}: {details[:200]}")


def unreachable(error: DsdError) -> DsdError:
    """Convert PeerLost to NoPeers, for a peer that failed at first contact. Other errors are returned unchanged."""
    return NoPeers(ErrorText.of(error)) if isinstance(error, PeerLost) else error


def _is_impostor(details: str | None) -> bool:
    """Return whether a TLS handshake failed because of the server's key, and not because the server is plaintext."""
    text = details or ""
    return ("Tls handshake failed" in text or "Hostname Verification" in text) and "WRONG_VERSION_NUMBER" not in text
