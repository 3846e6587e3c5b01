"""Maps a reasoning effort to a level that the chat template knows.

Each family has its own few levels. For any other word its template raises, falls back to a default, or prints the word.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from dsd_core.errors import UsageError
from dsd_engine.chat.template import apply_template, template_source

EFFORT, SWITCH = "reasoning_effort", "enable_thinking"
BUDGET = "reasoning_budget"
"""The template variable with the most tokens of reasoning. A negative value lifts every bound, even that of a switch."""
UNENFORCED_SWITCH = "leaves_switch_to_template"
"""The variable which says that no grammar stops the reasoning of a model whose template has no switch."""
LEVELS = ("no_think", "none", "minimal", "low", "medium", "high", "xhigh", "max")
"""The levels of OpenAI's and Anthropic's APIs in ascending order. `no_think` is Hy3's name for `none`."""
EFFORTS = LEVELS[2:]
"""The levels at which a model reasons."""
USUAL_LEVELS = ("medium", "high", "low")
"""The levels of a model whose template prints any word, as gpt-oss's does. An unnamed default is the first free one."""
UNKNOWN_LEVEL = "qzlevelqz"
PROBE = ({"role": "user", "content": "hello"},)


def reasoning_variables(enabled: bool | None, effort: str | None, budget: int | None = None) -> dict[str, Any]:
    """Return reasoning settings under the names that chat templates use. None leaves a setting to the template.

    `budget` is the most tokens of reasoning. It is enforced, as is a switch that is off. A negative one is no limit.
    """
    variables: dict[str, Any] = {"reasoning_effort": effort} if effort else {}
    if enabled is not None:
        variables |= {"enable_thinking": enabled, "thinking": enabled}
    if enabled is False:
        variables |= {"thinking_budget": 0, "reasoning": False}  # Seed-OSS, Cohere
    elif budget is not None:
        variables |= dict.fromkeys((BUDGET, "thinking_budget"), max(budget, -1))
    return variables


def lifts_budget(variables: Mapping[str, Any]) -> bool:
    """Test whether the variables ask for reasoning without any bound."""
    budget = variables.get(BUDGET)
    return isinstance(budget, int) and budget < 0


def with_accepted_effort(tokenizer: Any, variables: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the template variables with the nearest effort that the template knows, or else without one.

    Of two equally near levels the higher one wins, so that a request for reasoning does not switch it off. Without an effort,
    a switch that the template lacks asks for a level: the lowest, or one that reasons.
    """
    effort, switch, source = variables.get(EFFORT), variables.get(SWITCH), template_source(tokenizer)
    if effort not in LEVELS and (effort is not None or switch is None):
        return variables
    known = known_levels(tokenizer, source)
    if effort is None:
        if has_switch(tokenizer) or (switch and known.isdisjoint(("no_think", "none"))):
            return variables
        effort = "medium" if switch else "none"
    if not known:
        return {name: value for name, value in variables.items() if name != EFFORT}
    wanted = LEVELS.index(effort)
    nearest = min(map(LEVELS.index, known), key=lambda level: (abs(level - wanted), -level))
    return {**variables, EFFORT: LEVELS[nearest]}


@lru_cache(maxsize=8)
def has_switch(tokenizer: Any) -> bool:
    """Test whether the template writes another prompt if reasoning is switched off."""
    off = probe_prompt(tokenizer, enable_thinking=False, thinking=False, reasoning=False, thinking_budget=0)
    return off != probe_prompt(tokenizer, enable_thinking=True, thinking=True, reasoning=True)


@lru_cache(maxsize=8)
def known_levels(tokenizer: Any, source: str) -> frozenset[str]:
    """Return the levels that the template `source` takes as they are."""
    prompts = {level: probe_prompt(tokenizer, enable_thinking=True, reasoning_effort=level) for level in LEVELS}
    fallback = probe_prompt(tokenizer, enable_thinking=True, reasoning_effort=UNKNOWN_LEVEL)
    accepted = {level for level, prompt in prompts.items() if prompt is not None}
    if fallback is None:
        return frozenset(accepted)
    named = {level for level in accepted if re.search(f"""['"]{level}['"]""", source)}
    if UNKNOWN_LEVEL in fallback.lower():
        return frozenset(named.union(USUAL_LEVELS))
    distinct = {level for level in accepted if prompts[level] != fallback}
    defaults = named - distinct or [level for level in USUAL_LEVELS if level not in distinct][:1]
    return frozenset(distinct.union(defaults))


def probe_prompt(tokenizer: Any, **variables: Any) -> str | None:
    """Render a question, or return None if the template refuses the variables."""
    try:
        return apply_template(tokenizer, PROBE, add_generation_prompt=True, **variables)
    except UsageError:
        return None
