"""Requests that exceed the stages' KV capacity: their errors, and the setting that would help."""

from typing import TypeVar

from dsd_core.errors import ErrorText, Fault, OutOfCapacity, PromptTooLong
from dsd_core.reporting.memory_advice import price_of_context

TooLong = TypeVar("TooLong", bound=PromptTooLong)

CONTEXT_STEP = 4096
"""An advised context length is a multiple of this, and leaves at least as many tokens for the answer and the next turns."""


class KvCacheTooSmall(PromptTooLong, OutOfCapacity):
    """A session fits the model's context length, but no pipeline can reserve its KV cache, even when idle.

    It is also an OutOfCapacity, with that exit code, since more memory would also help.
    """

    exit_code = OutOfCapacity.exit_code
    fault = Fault.LOAD
    limit: int

    @classmethod
    def of_session(cls, positions: int, limit: int, prompt_tokens: int | None, max_positions: int = 0) -> "KvCacheTooSmall":
        """Return the error for a session of `positions` tokens, of which `prompt_tokens` are its prompt, if that is known."""
        needs = f"the session needs {positions} tokens"
        if prompt_tokens is not None:
            needs = f"the prompt has {prompt_tokens} tokens"
            needs += f" and the completion may have {positions - prompt_tokens}" if positions > prompt_tokens else ""
        message = ErrorText(
            f"{needs}, but the nodes' KV cache limits the context length to {limit}", "shorten the prompt or the completion"
        )
        return _offering_longer_context(cls(message, prompt_tokens=prompt_tokens, limit=limit), positions, max_positions)


def prompt_too_long(prompt_tokens: int, limit: int, max_positions: int) -> PromptTooLong:
    """Return the error for a prompt that fills the swarm's context of `limit` tokens. The model's own has `max_positions`."""
    return _offering_longer_context(PromptTooLong.of(prompt_tokens, limit), prompt_tokens + 1, max_positions)


def with_longer_context(advice: str, error: PromptTooLong) -> str:
    """Return `advice`, followed by the setting that `error` names for a longer context, if any."""
    return f"{advice}, or {error.longer_context}" if error.longer_context else advice


def _offering_longer_context(error: TooLong, tokens: int, max_positions: int) -> TooLong:
    """Add the remedy that gives a session `tokens` tokens, unless the model has fewer.

    Only a node knows its memory. It spills or gives up layers for this setting, or else says how many bytes the swarm lacks.
    """
    if tokens > max_positions:
        return error
    length = min(max_positions, (-(-tokens // CONTEXT_STEP) + 1) * CONTEXT_STEP)
    error.longer_context = f"run `dsd up --context-length {length}` on each machine, {price_of_context(length)}"
    error.args = (ErrorText(error.cause, error.remedy, error.longer_context),)
    return error
