"""How much a model should reason, as a person sets it in one word: on the page, in `dsd chat`, or as a gateway's default.

A setting is `off`, `on`, an effort, or a number of tokens. It becomes the same template variables as the APIs' fields.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from dsd_client.processing.reasoning_effort import (
    BUDGET,
    EFFORT,
    EFFORTS,
    SWITCH,
    UNENFORCED_SWITCH,
    has_switch,
    known_levels,
    probe_prompt,
    reasoning_variables,
    with_accepted_effort,
)
from dsd_core.errors import UsageError
from dsd_core.system.token_counts import parse_tokens
from dsd_engine.chat.reasoning_formats import detect_reasoning_tags, handles_reasoning
from dsd_engine.chat.template import template_source

OFF, ON = "off", "on"
WORDS = (OFF, ON, *EFFORTS)
SWITCHES = (SWITCH, "thinking", "reasoning")
"""The variables by which a request may switch reasoning on or off."""
AMOUNTS = (EFFORT, BUDGET, "thinking_budget")
"""The variables by which a request may say how much to reason."""


@dataclass(frozen=True, slots=True)
class ReasoningOffer:
    """The settings that make a difference to a model."""

    choices: tuple[str, ...] = ()
    """The words for which its template writes prompts of their own, from the least reasoning to the most."""
    nearest: Mapping[str | None, str] = field(default_factory=dict)
    """The choice that gives the same prompt as a word, or as no setting, where one does."""
    takes_budget: bool = False
    """Whether a number of tokens can bound its reasoning, which needs its tags to be known."""

    def choice_for(self, setting: str | None) -> str | None:
        """Return the choice that a setting comes to, or None if it is none of them."""
        return self.nearest.get(ON if setting and setting.isdecimal() else setting)


def parse_setting(text: str) -> str:
    """Return a typed setting in the form in which it is saved. Raises UsageError."""
    word = text.strip().lower()
    if word in WORDS:
        return word
    tokens = 0 if word == "none" else parse_tokens(text)
    if tokens is not None:
        return str(tokens) if tokens else OFF
    raise UsageError("there is no such reasoning effort", f"write off, on, {', '.join(EFFORTS)}, or a number of tokens")


@lru_cache(maxsize=8)
def reasoning_offer(tokenizer: Any) -> ReasoningOffer:
    """Find a model's settings by rendering a question with each. Raises UnsupportedModel if its template cannot run."""
    source = template_source(tokenizer)
    if not handles_reasoning(source):
        return ReasoningOffer()
    prompts = {word: probe_prompt(tokenizer, **with_accepted_effort(tokenizer, _variables_of(word))) for word in WORDS}
    known = known_levels(tokenizer, source)
    levels: dict[str | None, str] = {}
    for effort in filter(known.__contains__, EFFORTS):
        prompt = prompts[effort]
        if prompt not in levels or effort in (prompt or ""):  # Of two names for a level, the prompt has the model's own.
            levels[prompt] = effort
    efforts = sorted(levels.values(), key=EFFORTS.index) if len(levels) > 1 else []
    can_stop = has_switch(tokenizer) or not known.isdisjoint(("no_think", "none"))
    choices = (OFF, *(efforts or [ON])) if can_stop else tuple(efforts)

    choice_by_prompt = {prompts[choice]: choice for choice in choices}
    outcomes = [*prompts.items(), (None, probe_prompt(tokenizer))]
    nearest = {word: choice_by_prompt[prompt] for word, prompt in outcomes if prompt in choice_by_prompt}
    return ReasoningOffer(choices, nearest, takes_budget=detect_reasoning_tags(tokenizer) is not None)


def with_default(tokenizer: Any, variables: Mapping[str, Any], setting: str | None) -> Mapping[str, Any]:
    """Return a request's template variables, completed by a default setting. It never makes a request fail.

    A request overrides the default if it switches reasoning off or names an effort. One that only switches it on, or only
    bounds it, still gets the default's effort.
    """
    if setting is None or not handles_reasoning(template_source(tokenizer)):
        return variables
    is_switched_off = any(variables.get(name) is False for name in SWITCHES)
    has_a_wish = any(variables.get(name) is not None for name in (*SWITCHES, *AMOUNTS))
    if is_switched_off or variables.get(EFFORT) is not None or (has_a_wish and setting == OFF):
        return variables
    defaults = _variables_of(setting)
    if setting == OFF and not reasoning_offer(tokenizer).takes_budget:
        defaults[UNENFORCED_SWITCH] = True  # Without known tags, only the template can obey.
    return {**defaults, **variables}


def _variables_of(setting: str) -> dict[str, Any]:
    if setting.isdecimal():
        return reasoning_variables(True, None, int(setting))
    if setting == OFF:
        return reasoning_variables(False, "none")
    return reasoning_variables(True, None if setting == ON else setting)
