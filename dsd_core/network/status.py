"""Maps DSD errors to and from gRPC statuses: the message is the status text, and its class, code and parts are metadata.

Only gRPC's own failures, and the address that a stage cannot reach, are read from that text, and only in this module.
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
"""The cause in a refusal with `Code.LOADING`."""

_ACCESS_CODES = (Code.PRIVATE_SWARM, Code.FORGED_INVITATION, Code.RESTORED_FOUNDER)
_PEER_CODES = (Code.WAKING, Code.LOADING, Code.ONLY_RELAYS, Code.ONLY_DRAFTS, *_ACCESS_CODES)
"""The codes that are believed from a peer. The others state what this process has found out itself."""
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
    code = next((code for code in _PEER_CODES if code == metadata.get(CODE_KEY)), None)
    remedy = sent.decode(errors="replace") if isinstance(sent := metadata.get(REMEDY_KEY), bytes) else ""
    if details.endswith(ending := f"; {remedy}"):
        details = ErrorText(details.removesuffix(ending), remedy)
    if code in (Code.LOADING, Code.WAKING):
        return Refused(f"{peer} is still loading its layers", "try again in a moment, or another node", code=code)
    error = Refused(details, code=code) if code or kind.fault < Fault.PEER else kind(details)
    if isinstance(error, OutOfCapacity):
        error.retry_after = _seconds(metadata.get(RETRY_KEY))
    return error


def unreached_address(error: DsdError) -> str | None:
    """Return the address that a stage, or this process, says that it cannot reach. Stages tell it only in words."""
    found = _UNREACHED.match(str(error))
    return found[1] if found else None


def downstream_error(failure: grpc.aio.AioRpcError, stage: str) -> DsdError:
    """Convert the failure of a stream to the next `stage`, so that the error names the stage where it arose, and only that."""
    error, metadata = error_of(failure, stage), dict(failure.trailing_metadata() or ())
    is_worded_here = metadata.get(ERROR_KEY) not in _CLASSES or error.code in (Code.LOADING, Code.WAKING)
    is_passed_on = metadata.get(CODE_KEY) == Code.DOWNSTREAM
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
