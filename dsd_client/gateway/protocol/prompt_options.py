"""Obeys the request fields that a vendor's model is trained for or its server applies, by editing the messages."""

from collections.abc import Sequence
from itertools import takewhile
from typing import Literal

from dsd_client.chat.messages import Message

Verbosity = Literal["low", "medium", "high"]
VERBOSITY_INSTRUCTIONS = {"low": "Keep your answers brief.", "high": "Give thorough and detailed answers."}


def with_verbosity(messages: Sequence[Message], verbosity: Verbosity | None) -> Sequence[Message]:
    """Ask for short or long answers at the end of the system prompt."""
    if verbosity not in VERBOSITY_INSTRUCTIONS:
        return messages
    system = list(takewhile(lambda message: message.role in ("system", "developer"), messages))
    instruction = Message.model_validate({"role": "system", "content": VERBOSITY_INSTRUCTIONS[verbosity]})
    return [*system, instruction, *messages[len(system) :]]


def with_latest_reasoning(messages: Sequence[Message], turns: int) -> list[Message]:
    """Keep only the reasoning of the last `turns` turns that have any. A turn runs from one user message to the next."""
    kept, counted, is_counted = [], 0, False
    for message in reversed(messages):
        has_reasoning = bool(message.reasoning_content or message.reasoning)
        counted += has_reasoning and not is_counted
        is_counted = (is_counted or has_reasoning) and message.role != "user"
        kept.append(_without_reasoning(message) if has_reasoning and counted > turns else message)
    return kept[::-1]


def with_current_reasoning(messages: Sequence[Message]) -> list[Message]:
    """Keep only the reasoning since the last user message."""
    question = max((index for index, message in enumerate(messages) if message.role == "user"), default=0)
    return [*map(_without_reasoning, messages[:question]), *messages[question:]]


def _without_reasoning(message: Message) -> Message:
    return message.model_copy(update={"reasoning_content": None, "reasoning": None})
