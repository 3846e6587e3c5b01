"""Drops the oldest turns of a chat that does not fit the context (`truncation: "auto"`).

Dropping as few as possible would change the prompt's beginning in every turn, and with it the whole prefix cache. So about half
of them go at a time. The cut is derived from the history alone.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import accumulate
from typing import Any

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.turns import SUSPECT_CHARACTERS_PER_TOKEN, Turns, text_size
from dsd_core.errors import PromptTooLong, UsageError

COMPLETION_DIVISOR = 8
"""Truncation reserves at most the context length divided by this number for the completion."""
MIN_COMPLETION_DIVISOR = 32
"""The divisor for an input that may fill the context, where reserving more would cost most of it."""
STEP_SHARE = 0.6
"""The distance between cuts, as a share of the turns that fill the context. Each cut prefills the rest again, so in the long
run a token is prefilled 1 / STEP_SHARE times."""
MAX_DROPPED_SHARE = 0.65
"""The largest share of the turns that would still fit which is dropped to reach a cut."""
IMAGE_CHARACTERS = 2048
"""The characters of text that take about as many tokens as an image."""


def truncated_length(context: int, max_new_tokens: int | None) -> int:
    """Return the number of tokens to which a prompt is cut. The completion has no limit if that is None or negative."""
    limit = context if max_new_tokens is None or max_new_tokens < 0 else max_new_tokens
    return context - min(max(1, limit), context // COMPLETION_DIVISOR)


def truncate(history: ChatHistory, max_tokens: int, context: int | None = None, *, fills_context: bool = False) -> ChatHistory:
    """Drop old turns to make the prompt fit `max_tokens`, or all that may be dropped.

    System messages, the last user message and the last turn stay. A tool result goes with its call. Requests for one `context`
    length have the same cuts, whatever their `max_tokens`.

    With `fills_context`, the prompt may exceed `max_tokens` to keep a whole history, a long document or the previous turn.
    Nobody has asked for such a cut, so all messages since the last answer stay too.
    """
    most_tokens = max(max_tokens, context - context // MIN_COMPLETION_DIVISOR) if fills_context and context else max_tokens
    if fits(history, most_tokens):
        return history
    roles = [message["role"] for message in history.messages]
    turns = Turns(history.messages, _first_unanswered(roles) + 1 if fills_context else None)
    starts, offsets = turns.starts, list(accumulate(map(_size, history.messages), initial=0))
    places = [offsets[start] for start in starts]

    def starting_at(start: int) -> ChatHistory:
        kept = turns.kept_from(start)
        dropped = len(history.messages) - len(kept)
        return replace(history, messages=kept, reasoning_from=max(0, history.reasoning_from - dropped))

    likely = range(bisect_left(places, offsets[-1] - SUSPECT_CHARACTERS_PER_TOKEN * max_tokens), len(starts))
    fitting = _first_true(starts[:-1], lambda start: fits(starting_at(start), max_tokens), likely)
    cut = starts[-1]
    if fitting < len(starts) - 1:
        prompt_budget = max_tokens if context is None else context - context // COMPLETION_DIVISOR
        overflow = _first_overflow(history, offsets, prompt_budget)
        step = prompt_budget if overflow is None else int(STEP_SHARE * offsets[overflow])
        cut = starts[stable_cut(places, offsets[-1], fitting, step=step, max_share=MAX_DROPPED_SHARE)]
    if fills_context and context and len(starts) > 1:
        if cut == starts[-1] and fits(starting_at(starts[-2]), context - 1):
            cut = starts[-2]
        # A document is a message that is longer than all that follows the cut.
        kept_size = offsets[-1] - offsets[cut]
        documents = [index for index in range(cut) if offsets[index + 1] - offsets[index] > kept_size]
        if documents:
            turn = starts[max(0, bisect_right(starts, documents[-1]) - 1)]
            cut = next((start for start in (turn, documents[-1]) if fits(starting_at(start), most_tokens)), cut)
    return starting_at(cut)


def _first_unanswered(roles: Sequence[str]) -> int:
    """Return the index of the first user message or tool result after the last answer, or else the number of messages."""
    last_answer = max((index for index, role in enumerate(roles) if role == "assistant"), default=-1)
    return next((index for index in range(last_answer + 1, len(roles)) if roles[index] != "system"), len(roles))


def stable_cut(offsets: Sequence[int], total: int, fitting: int, *, step: int, max_share: float) -> int:
    """Return the index of the first item to keep: `fitting`, or a later one that stays the choice while items are appended.

    `offsets` are the items' ascending positions in a text of `total` characters. Of the items that cost at most `max_share` of
    what fits, the first after the roundest position is chosen: a multiple of `step` times the highest possible power of two.
    """
    if fitting == 0:
        return 0
    last = bisect_right(offsets, offsets[fitting] + max_share * (total - offsets[fitting])) - 1
    grid = max(1, step) << total.bit_length()
    while grid > 1 and offsets[last] // grid == offsets[fitting - 1] // grid:
        grid //= 2
    return bisect_left(offsets, offsets[last] // grid * grid, fitting, last)


def _first_overflow(history: ChatHistory, offsets: Sequence[int], max_tokens: int) -> int | None:
    """Return the number of messages of the conversation's first request whose text exceeded `max_tokens`, if any did."""

    def overflows(end: int) -> bool:
        # Without an encoder, since old images may have been dropped from the request.
        earlier = ChatHistory(history.target, history.system, history.messages[:end], history.tools, history.variables)
        earlier.token_cache, earlier.reasoning_from = history.token_cache, history.reasoning_from
        try:
            return not fits(earlier, max_tokens)
        except UsageError:  # A template may refuse a beginning that was never a request, such as one before a greeting.
            return False

    ends = [index for index, message in enumerate(history.messages) if message["role"] == "assistant" and index]
    ends.append(len(history.messages))
    likely = range(bisect_right(ends, SUSPECT_CHARACTERS_PER_TOKEN * max_tokens, key=offsets.__getitem__))
    first = _first_true(ends, overflows, likely)
    return ends[first] if first < len(ends) else None


def _first_true(items: Sequence[int], test: Callable[[int], bool], likely: range) -> int:
    """Return the index from which all items pass `test`, by bisection.

    It probes the same items while more are appended, so the token cache has their prompts from the last turn. Those outside of
    the `likely` indices are long, and are tested only if the result lies at that edge.
    """
    indices = range((1 << len(items).bit_length()) - 1)

    @cache
    def passes(index: int) -> bool:
        return index >= len(items) or test(items[index])

    guess = bisect_left(indices, True, key=lambda index: passes(index) if index in likely else index >= likely.stop)
    is_right = passes(guess) and not (guess and passes(guess - 1))
    return guess if is_right else bisect_left(indices, True, key=passes)


def _size(message: Mapping[str, Any]) -> int:
    """Return about how many characters dropping a message saves. Its reasoning has gone before."""
    images = () if message["role"] == "system" else message.get("images", ())
    return text_size(message) + IMAGE_CHARACTERS * len(images)


def fits(history: ChatHistory, max_tokens: int) -> bool:
    """Test whether the prompt has at most `max_tokens`, without rendering or tokenizing all of a far longer one."""
    try:
        return len(history.whole_prompt(max_tokens)) <= max_tokens
    except PromptTooLong:
        return False
