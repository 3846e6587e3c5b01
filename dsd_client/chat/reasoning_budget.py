"""Bounds the reasoning of a completion. The grammar enforces the bound, so it holds whatever the template offers."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any

from dsd_client.chat.messages import InvalidRequest
from dsd_client.processing.detokenizer import special_ids
from dsd_client.processing.output.output_format import OutputFormat, ReasoningBudget, tokens_in
from dsd_client.processing.reasoning_effort import BUDGET, EFFORT, SWITCH, UNENFORCED_SWITCH, has_switch
from dsd_client.processing.token_bytes import partial_tokens
from dsd_core.errors import ErrorText
from dsd_engine.chat.reasoning_formats import handles_reasoning
from dsd_engine.chat.template import template_source


def with_budget(
    form: OutputFormat, variables: Mapping[str, Any], tokenizer: Any, end_tokens: Collection[int], context: int
) -> OutputFormat:
    """Return `form` with the budget that the variables ask for, unless the prompt has settled the matter.

    Raises InvalidRequest if the budget is no integer, or if nothing can switch the model's reasoning off.
    """
    tokens = _requested_tokens(variables)
    if not 0 <= tokens < context or form.is_closed:
        return form
    if not (tokens or form.is_thinking) and (not handles_reasoning(template_source(tokenizer)) or has_switch(tokenizer)):
        return form
    if form.thoughts is None:
        if not tokens:
            message = ErrorText(
                "this model's reasoning cannot be switched off, because its tags are unknown", "leave the switch out"
            )
            raise InvalidRequest(message, BUDGET)
        return form
    tags, markup = _markup(tokenizer, form.tags)
    budget = ReasoningBudget(tokens, markup.union(end_tokens), tags, partial_tokens(tokenizer) if tokens else {})
    # Among counted tokens, a grammar sees a call begin only by a token of its tag.
    is_call_seen = form.calls is not None and tokens_in(form.calls.tag, tags) != [form.calls.tag]
    return replace(form, budget=budget, call_ends_reasoning=form.call_ends_reasoning and is_call_seen)


@lru_cache(maxsize=8)
def _markup(tokenizer: Any, tags: frozenset[str]) -> tuple[Mapping[str, int], frozenset[int]]:
    """Return the ids of the `tags` that are tokens, and those ids together with all special tokens."""
    vocabulary = tokenizer.get_vocab()
    ids = {tag: vocabulary[tag] for tag in tags if tag in vocabulary}
    return ids, frozenset({*special_ids(tokenizer), *ids.values()})


def _requested_tokens(variables: Mapping[str, Any]) -> int:
    """Return the requested budget: 0 if reasoning is switched off, and -1 for none."""
    tokens = variables.get(BUDGET)
    if tokens is None:
        switch = next((variables[name] for name in (SWITCH, "thinking") if name in variables), None)
        is_off = switch is False or (switch is None and variables.get(EFFORT) == "none")
        return 0 if is_off and not variables.get(UNENFORCED_SWITCH) else -1
    if type(tokens) is not int:
        raise InvalidRequest(f"{BUDGET} is not a number of tokens", BUDGET, "send an integer")
    return tokens
