"""Finds the boundaries of a chat's prompt: the token counts at which the caller's later prompts are likely to branch off.

    tools | system prompt | first question, answers and tools' results | latest question
          ^ third         ^ first                                      ^ second

A stage that cannot return to every token, because it has recurrent layers or a sliding window, takes checkpoints there. Nothing
between the first question and the latest is read, so the work does not grow with the conversation.
"""

from collections.abc import Callable, Sequence
from itertools import compress, count, islice

from dsd_client.chat.rendering import MessageOffsets
from dsd_client.processing.control_tokens import OPENED, ControlTokens
from dsd_core.speculation.prefix import common_prefix

MIN_CHARACTERS = 64
"""A shorter text has too few tokens to be worth a checkpoint."""
MAX_HEADER_CHARACTERS = 64
"""How far before a message's text its opening control token is looked for."""
MAX_MERGED_TOKENS = 16
"""The last tokens of a text that may change when it is continued."""


def find_boundaries(
    text: str, offsets: MessageOffsets, tokens: Sequence[int], control: ControlTokens, encode: Callable[[str], Sequence[int]]
) -> tuple[int, ...]:
    """Return the boundaries of the prompt with this `text` and these `tokens`. The first is 0 without a system prompt.

    `encode` tokenizes a beginning of the text as the whole was tokenized, and caches the result.
    """

    def tokens_before(offset: int) -> int:
        if offset < MIN_CHARACTERS:
            return 0
        beginning = encode(text[:offset])
        start = max(0, len(beginning) - MAX_MERGED_TOKENS)
        shared = start + common_prefix(beginning[start:], tokens[start : len(beginning)])
        return max(0, shared - 1)  # The last one may merge with another question's first word.

    # A template writes the tools either before the system prompt or after it.
    has_tools_after = offsets.first_question - offsets.system.stop > MAX_HEADER_CHARACTERS
    between = tokens_before(offsets.system.stop if has_tools_after else offsets.system.start)
    is_later = offsets.latest_question > offsets.first_question
    latest = _tokens_to_header(text, offsets.latest_question, tokens, control) if is_later else 0
    return tokens_before(offsets.first_question), *filter(None, (latest, between))


def _tokens_to_header(text: str, offset: int, tokens: Sequence[int], control: ControlTokens) -> int:
    """Return the tokens up to and including the control token that opens the message at `offset`, or 0 without one.

    It is found by counting from the end, so that the message is not tokenized twice.
    """
    headers = list(control.written.finditer(text, max(0, offset - MAX_HEADER_CHARACTERS), offset))
    if not headers:
        return 0
    name = headers[-1].group()
    later = text.count(name, offset) - text.count(OPENED + name, offset)
    places = compress(count(len(tokens), -1), map(control.numbers[name].__eq__, reversed(tokens)))
    return next(islice(places, later, None), 0)
