"""Joins a prompt to the tokens of earlier turns, and cuts those turns or an infill to fit the context length."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from dsd_client.chat.history import added_prefix
from dsd_client.chat.truncation import MIN_COMPLETION_DIVISOR
from dsd_client.processing.fim_tokens import FimTokens
from dsd_client.processing.images.prompt import ImagePrompt, tiles_of
from dsd_client.processing.target_model import TargetModel

HEAD_DIVISOR = 4
"""A cut keeps the first tokens, up to this fraction of its result, since they hold the system prompt and the instructions."""
SUFFIX_DIVISOR = 4
"""The fraction of a cut infill that the suffix gets if the prefix could fill it alone, as in llama-server."""
STEP_DIVISOR = 8
"""A prefix loses its start in steps of this fraction of what fits, so that the next keystrokes hit the prefix cache."""


def without_bos(tokens: Sequence[int], target: TargetModel) -> Sequence[int]:
    bos = added_prefix(target.tokenizer)
    return tokens[len(bos) :] if tuple(tokens[: len(bos)]) == bos else tokens


def after_preceding(prompt: Sequence[int], preceding: Sequence[int], target: TargetModel) -> Sequence[int]:
    """Return `prompt` after the `preceding` tokens, with one BOS if the model takes one."""
    joined = [*added_prefix(target.tokenizer), *without_bos(preceding, target), *without_bos(prompt, target)]
    if not tiles_of(prompt):
        return joined
    with_images, shift = ImagePrompt(joined, ()), len(joined) - len(prompt)
    with_images.tiles = tuple(replace(t, place=replace(t.place, start=t.place.start + shift)) for t in tiles_of(prompt))
    return with_images


def cut_preceding(preceding: Sequence[int], prompt_tokens: int, context: int) -> Sequence[int]:
    """Cut earlier turns that leave no space for a completion to half of what fits, so that the next turns hit the cache."""
    free_tokens = max(0, context - context // MIN_COMPLETION_DIVISOR - prompt_tokens)
    return preceding if len(preceding) <= free_tokens else _without_middle(preceding, free_tokens // 2)


def cut_infill(prompt: list[int], fim: FimTokens, max_tokens: int, context: int) -> list[int]:
    """Cut an infill that does not fit the context to `max_tokens`. Its control tokens and the text around the cursor stay."""
    if len(prompt) < context:
        return prompt
    return _cut_gap(prompt, fim, max_tokens, _without_middle)


def cut_around_cursor(prompt: list[int], fim: FimTokens, max_tokens: int) -> list[int]:
    """Cut an infill to at most `max_tokens`, and keep only the text nearest the cursor."""
    return prompt if len(prompt) <= max_tokens else _cut_gap(prompt, fim, max_tokens, _without_start)


def _cut_gap(prompt: list[int], fim: FimTokens, max_tokens: int, cut: Callable[[list[int], int], list[int]]) -> list[int]:
    """Share `max_tokens` between the prefix and the suffix. `cut` shortens the prefix to a length."""
    first, second = sorted(prompt.index(fim.ids[name]) for name in (fim.form.prefix, fim.form.suffix))
    end, order = len(prompt) - bool(fim.form.middle), -1 if fim.form.suffix_first else 1
    prefix, suffix = [prompt[first + 1 : second], prompt[second + 1 : end]][::order]
    left = max(0, len(prefix) + len(suffix) - (len(prompt) - max_tokens))
    suffix = suffix[: max(left // SUFFIX_DIVISOR, left - len(prefix))]
    earlier, later = [cut(prefix, left - len(suffix)), suffix][::order]
    return [*prompt[: first + 1], *earlier, prompt[second], *later, *prompt[end:]]


def _without_start(tokens: list[int], length: int) -> list[int]:
    excess, step = max(0, len(tokens) - length), max(1, length // STEP_DIVISOR)
    return tokens[excess + -excess % step :]


def _without_middle(tokens: Sequence[int], length: int) -> list[int]:
    head = length // HEAD_DIVISOR
    return [*tokens[:head], *tokens[len(tokens) - (length - head) :]]
