"""The rule by which reasoning leaves tokens for the answer, and the warnings about a chat's completion.

Reasoning ends at its budget or at the reserve, whichever comes first. The grammar enforces a budget (`reasoning_budget.py`).
The reserve depends on the final token limit, so the session enforces it (`session/unclosed_reasoning.py`).
"""

from collections.abc import Mapping
from typing import Any

from dsd_client.processing.output.output_parser import OutputParser, reasoning_in, text_in
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.reasoning_effort import lifts_budget
from dsd_client.processing.results import Result
from dsd_core.speculation.events import FinishReason

RESERVE_DIVISOR = 4
"""The reserve is the token limit divided by this number, within the bounds below."""
MIN_RESERVE, MAX_RESERVE = 256, 4096
"""The tokens of a title or a short tool call, and those of a long answer."""

CLOSED_REASONING = "the reasoning was closed to leave room for the answer; lower the reasoning effort, or allow more tokens"
NO_ANSWER = "the model ended its turn without an answer; ask again"
ONLY_REASONING = "the model ended its turn after its reasoning, without an answer; ask again, or lower the reasoning effort"
LIMIT_BEFORE_ANSWER = "the token limit was reached before the answer began; allow more tokens, or switch reasoning off"
LIMIT_IN_CALL = "the token limit was reached during the tool calls, so the last may be incomplete; allow more tokens"
STOP_BEFORE_ANSWER = "a stop string ended the answer before its first word; leave that stop string out"


def answer_reserve(limit: int) -> int:
    """Return how many of a completion's `limit` tokens its reasoning must leave for the answer."""
    share = min(limit // RESERVE_DIVISOR, MAX_RESERVE)
    return min(max(share, MIN_RESERVE), limit)


def keeps_reserve(variables: Mapping[str, Any], *, ignore_eos: bool = False) -> bool:
    """Test whether a chat with these template variables has a reserve. Only a budget of -1 and `ignore_eos` lift it."""
    return not (ignore_eos or lifts_budget(variables))


def answer_warnings(structure: OutputStructure, result: Result) -> tuple[str, ...]:
    """Say whether a chat's reasoning was closed at the reserve, and why its answer is empty. Call it in a thread."""
    closed = CLOSED_REASONING if result.stats.reasoning_closed else None
    return tuple(filter(None, (closed, why_empty(structure, result))))


def why_empty(structure: OutputStructure, result: Result) -> str | None:
    """Return the cause and the remedy if a chat's completion has neither content nor finished calls, or else None."""
    if not result.tokens or result.finish_reason is FinishReason.CANCELLED:
        return None
    parser = OutputParser(structure.form, structure.tools)
    parts = parser.read_whole(result.tokens)
    if text_in(parts).strip():
        return None
    if result.finish_reason is not FinishReason.STOP:
        return LIMIT_IN_CALL if parser.calls else LIMIT_BEFORE_ANSWER
    if parser.calls:
        return None
    if result.stop_string is not None:
        return STOP_BEFORE_ANSWER
    return ONLY_REASONING if reasoning_in(parts) else NO_ANSWER
