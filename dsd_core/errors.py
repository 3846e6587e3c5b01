"""User-facing errors, each with a cause, remedies, a code, an exit code and the party at fault.

An error is built from its parts, as in `NoPeers(cause, remedy, another_remedy)`, and reads `CAUSE; REMEDY, or REMEDY`. Programs
decide by its class and `code`, never by its words. Commands print it without a traceback and exit with `exit_code`.
"""

import errno
import re
from enum import IntEnum, StrEnum, auto
from typing import Self

_FLAG = re.compile(r"(?<![\w-])--[a-z][a-z-]*")
_JOIN_TOKEN = re.compile(r"[Dd]sd1A[\w-]{8,}")
_JOIN_CODE = re.compile(r"(?<![^\W_])([^\W_]{5}[-\u2010-\u2015]){3}[^\W_]{4,7}(?![^\W_])")


def without_codes(text: str) -> str:
    """Hide the join codes and tokens in a message, which may quote a value that was pasted into the wrong place."""

    def hidden(found: re.Match[str]) -> str:
        is_words = not found[0].isupper() and sum(map(str.isdigit, found[0])) < 2
        return found[0] if is_words else "(a join code)"

    return _JOIN_CODE.sub(hidden, _JOIN_TOKEN.sub("(a join code)", text))


def flags_in(text: str) -> list[str]:
    """Return the command line flags that a text names, except within a quoted command."""
    return _FLAG.findall(" ".join(text.split("`")[::2]))


class ErrorText(str):
    """A message that keeps its parts. Any one of the remedies should help."""

    cause: str
    remedies: tuple[str, ...]

    def __new__(cls, cause: str, *remedies: str) -> Self:
        text = super().__new__(cls, f"{cause}; {', or '.join(remedies)}" if remedies else cause)
        text.cause, text.remedies = cause, remedies
        return text

    @staticmethod
    def of(message: object) -> "ErrorText":
        """Return the parts of an error or a message. Anything that was not built from parts is all cause."""
        if isinstance(message, DsdError) and len(message.args) == 1:
            message = message.args[0]
        return message if isinstance(message, ErrorText) else ErrorText(str(message))

    def after(self, context: str) -> "ErrorText":
        return ErrorText(f"{context}: {self.cause}", *self.remedies)


def cause_of(error: object) -> str:
    """Return the cause of any error or message, on one line."""
    return " ".join(without_codes(ErrorText.of(error).cause).split())


class Code(StrEnum):
    """The cases that callers tell apart within one class of errors. The values travel between peers."""

    LOADING = auto()
    """The peer is still loading its model and will serve later."""
    WAKING = auto()
    """The node loads because a request came after it had unloaded for lack of them."""
    DRAINING = auto()
    """The peer is shutting down."""
    IMPOSTOR = auto()
    """A different key answers at the peer's address. The peer may just have left, so this is no proof of an attack."""
    OTHER_MODEL = auto()
    """The peer is healthy but serves another of the swarm's models."""
    ONLY_RELAYS = auto()
    ONLY_DRAFTS = auto()
    PRIVATE_SWARM = auto()
    FORGED_INVITATION = auto()
    RESTORED_FOUNDER = auto()
    """The peer is a restored founder that still waits for its members' revocations."""
    UNTRUSTED = auto()
    DISPUTED = auto()
    """The request needs a suspect of an audit that is not settled."""
    DOWNSTREAM = auto()
    """A stage reports the failure of a later one, which the message names."""
    MEMORY_RECLAIMED = "memory_recalled"
    """The draft model was ended because its node needs the memory."""


class Fault(IntEnum):
    """The party that must act for a retry to succeed."""

    OURS = 0
    """The cause is in this program or on this machine."""
    USER = 1
    """The command line or API call is wrong."""
    PEER = 2
    """A peer responded incorrectly, or not at all."""
    LOAD = 3
    """The swarm is overloaded; no party is at fault."""


class DsdError(Exception):
    """The base class of all expected errors.

    If the error interrupted a completion, `text` and `token_ids` hold the output committed so far.
    """

    exit_code = 1
    fault = Fault.OURS
    code: str = "dsd_error"
    """A `Code`, or else the name of the class in snake case."""
    text: str = ""
    token_ids: tuple[int, ...] = ()

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls.code = vars(cls).get("code", re.sub(r"(?<!^)(?=[A-Z])", "_", cls.__name__).lower())

    def __init__(self, *args: object, code: str | None = None) -> None:
        if len(args) > 1 and all(isinstance(part, str) for part in args):
            args = (ErrorText(*map(str, args)),)
        super().__init__(*args)
        if code:
            self.code = code

    def __str__(self) -> str:
        return without_codes(super().__str__())

    @property
    def is_temporary(self) -> bool:
        """Whether the same request may succeed later, without any change to it or to the client's settings."""
        match self:
            case PromptTooLong():
                return False
            case OutOfCapacity():
                return self.retry_after is not None
            case Refused():
                return self.code in (Code.LOADING, Code.WAKING, Code.ONLY_RELAYS, Code.DRAINING, Code.DOWNSTREAM)
            case _:
                return isinstance(self, NoPeers | NotCovered | PeerLost | TimedOut | ModelUnavailable)

    @property
    def cause(self) -> str:
        return cause_of(self)

    @property
    def remedy(self) -> str:
        """The advice to the user, or "" if the error does not say."""
        return without_codes(", or ".join(ErrorText.of(self).remedies))


class _HasCode:
    """An attribute that is true if an error has one of `codes`."""

    def __init__(self, *codes: Code) -> None:
        self._codes = codes

    def __get__(self, error: DsdError | None, owner: type) -> bool:
        return error is not None and error.code in self._codes


class ProcessFailed(DsdError):
    """Another process has failed, on this machine or on a peer. The message and the exit code are that process's."""

    def __init__(self, message: str, exit_code: int = 1) -> None:
        super().__init__(message)
        self.exit_code = exit_code if 0 < exit_code < 128 else DsdError.exit_code  # Higher codes mean signals.


class UsageError(DsdError):
    """An option or argument is invalid."""

    exit_code = 2
    fault = Fault.USER


class NoPeers(DsdError):
    """No peer could be reached."""

    exit_code = 3
    fault = Fault.PEER
    may_be_rejoined = False
    """Whether only relays or paused machines answer, and know of no stage that has left. They may have just restarted."""


class Refused(DsdError):
    """A peer was reached but rejected the request."""

    exit_code = 4
    fault = Fault.PEER
    is_loading = _HasCode(Code.LOADING, Code.WAKING)
    is_waking = _HasCode(Code.WAKING)
    is_impostor = _HasCode(Code.IMPOSTOR)
    serves_another_model = _HasCode(Code.OTHER_MODEL)
    is_relay = _HasCode(Code.ONLY_RELAYS)
    is_drafter = _HasCode(Code.ONLY_DRAFTS)


class ModelNotFound(DsdError):
    """There is no such model directory or repository."""

    exit_code = 5
    fault = Fault.USER


class TimedOut(DsdError):
    """A peer did not answer before the deadline."""

    exit_code = 6
    fault = Fault.PEER


class UnsupportedModel(DsdError):
    """The model exists, but its architecture or file format is not supported."""

    exit_code = 7
    fault = Fault.USER


class InvalidSpan(DsdError):
    """The layers asked for are not in the model."""

    exit_code = 8
    fault = Fault.USER


class NotCovered(DsdError):
    """The available peers do not cover all layers of the model."""

    exit_code = 9
    fault = Fault.PEER
    layers_to_add: range | None = None
    """The layers for which the error advises a further `dsd-node`, if it does."""


class PromptTooLong(DsdError):
    """The prompt and its completion exceed the context length.

    If they are known, `limit` is the context length and `prompt_tokens` the prompt's length, or a lower bound of it.
    """

    exit_code = 10
    fault = Fault.USER
    longer_context = ""
    """The remedy that makes the swarm's context long enough, if the model allows that."""

    def __init__(self, *args: object, prompt_tokens: int | None = None, limit: int | None = None) -> None:
        super().__init__(*args)
        self.prompt_tokens = prompt_tokens
        self.limit = limit

    @staticmethod
    def of(prompt_tokens: int, limit: int, *, is_lower_bound: bool = False) -> "PromptTooLong":
        """Return the error for a prompt that leaves no token for a completion in a context of `limit` tokens."""
        length = f"at least {prompt_tokens}" if is_lower_bound else prompt_tokens
        # Clients that truncate the prompt or fall back to another model match on the start of this message.
        message = ErrorText(f"this model's maximum context length is {limit} tokens, but the prompt has {length}", "shorten it")
        return PromptTooLong(message, prompt_tokens=prompt_tokens, limit=limit)


class VocabularyMismatch(DsdError):
    """A draft model shares too few tokens with the target, or a draft cache file has another vocabulary."""

    exit_code = 11
    fault = Fault.USER


class AddressInUse(DsdError):
    """Another program listens on the address."""

    exit_code = 12
    fault = Fault.USER


class PeerLost(DsdError):
    """A peer that was serving us is gone."""

    exit_code = 13
    fault = Fault.PEER


class ProtocolError(DsdError):
    """A peer sent something that the protocol forbids."""

    exit_code = 14
    fault = Fault.PEER


class OutOfCapacity(DsdError):
    """A node lacks the capacity for a request.

    `retry_after` is the number of seconds after which the same request may succeed there, or None if it never will.
    """

    exit_code = 15
    fault = Fault.LOAD

    def __init__(self, message: str, *remedies: str, retry_after: float | None = None) -> None:
        super().__init__(message, *remedies)
        self.retry_after = retry_after


class InvalidWeights(DsdError):
    """The model's weight files are missing, damaged, or not safetensors."""

    exit_code = 16
    fault = Fault.USER


class UnsoundLibrary(DsdError):
    """An installed library is too old to be exposed safely to untrusted peers."""

    exit_code = 17
    fault = Fault.USER


class StorageFull(DsdError):
    """A required file cannot be written, since its disk is full, read-only or away."""

    exit_code = 18
    fault = Fault.OURS

    NUMBERS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
    """The errno values for a full disk, an exhausted quota and an exceeded file size limit."""


class ModelUnavailable(ModelNotFound):
    """A model file is not cached, and the hub is unreachable or overloaded. A later retry may succeed."""

    exit_code = 19
    fault = Fault.PEER


class PluginFailed(DsdError):
    """A program's own acceptance rule, importance signal or drafter has raised, stalled, or returned an invalid value.

    After an exception or a stall, `__cause__` has the plug-in's traceback.
    """

    exit_code = 20
    fault = Fault.USER
