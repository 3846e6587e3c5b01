"""The notices of `dsd-client chat` about a model's reasoning: the answer to /think, and why a turn has no answer."""

from collections.abc import Mapping
from typing import Any

from dsd_client.chat.reasoning_setting import OFF, ON, reasoning_offer

DEFAULT = "default"
"""The argument of /think that leaves the reasoning to the model's template."""
CLOSED_NOTICE = "[The reasoning was closed to leave room for the answer; lower /think to let it end by itself.]"
DROPPED_NOTICE = "[Earlier reasoning has left the context, to make room. All questions and answers stay.]"


def describe_reasoning(tokenizer: Any, setting: str | None) -> str:
    """Say what `setting` comes to for this model, and what else /think offers for it."""
    offer = reasoning_offer(tokenizer)
    if not (offer.choices or offer.takes_budget):
        return "This model has no reasoning to control."
    nearest = offer.choice_for(setting)
    if setting is None:
        state = f"{nearest}, the model's default" if nearest else "the model's default"
    elif setting.isdecimal() and offer.takes_budget:
        state = f"limited to {int(setting):,} tokens"
    elif setting == OFF and offer.takes_budget and OFF not in offer.choices:
        state = "cut off, which this model was not trained for"
    else:
        state = nearest or ON
        state += "" if setting in (state, ON) else f", the nearest to {setting} that this model has"
    budget = ["a number of tokens"] if offer.takes_budget else []
    *others, last = DEFAULT, *offer.choices, *budget
    return f"Reasoning is {state}. /think takes {', '.join(others)} or {last}."


def missing_answer_notice(reply: Mapping[str, Any], *, is_cut: bool) -> str | None:
    """Return the notice for an assistant's message without content. `is_cut` says that the user's limit ended it."""
    if reply["content"].strip():
        return None
    if is_cut:
        return "[The token limit was reached before the answer began; raise --max-new-tokens, or lower /think.]"
    return "[The model ended its turn without an answer; ask it to answer, or lower /think.]"
