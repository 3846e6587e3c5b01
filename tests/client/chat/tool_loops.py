"""Random tool loops of an agent, and the properties that their prompts must have under any chat template."""

import random
from itertools import count, pairwise
from os.path import commonprefix

from dsd_client.chat.rendering import Ending, render_chat
from dsd_client.processing.reasoning_effort import LEVELS

MIN_SHARED = 0.9
REMINDERS = ("none", "system", "user", "budget")
"""After a tool result: nothing, a system message, tagged user text, or a count of tokens that the system prompt gets too."""
PATH = {"type": "object", "properties": {"path": {"type": "string", "description": "Which."}}, "required": ["path"]}
TOOLS = [{"type": "function", "function": {"name": name, "description": "Use.", "parameters": PATH}} for name in ("ls", "cat")]


class ToolLoop:
    """The requests of one loop. The same seed gives the same loop whatever the reminders are."""

    def __init__(self, seed, reminders, has_reasoning):
        self._numbers = count()
        self.thoughts, self.reminders = [], []
        rng = random.Random(seed)
        effort = rng.choice(LEVELS[2:])
        self.variables = {"enable_thinking": has_reasoning, "thinking": has_reasoning, "reasoning_effort": effort}
        # The system prompt is short beside the steps, so that a change to any earlier step breaks the property.
        system = self._text(100)
        messages = []
        for _ in range(rng.randrange(2)):
            messages += [{"role": "user", "content": self._text(20)}, {"role": "assistant", "content": self._text(20)}]
        messages.append({"role": "user", "content": self._text(20)})
        if rng.random() < 0.5:  # Claude Code describes its environment here.
            messages.append({"role": "system", "content": self._text(20)})
        self.requests = [[{"role": "system", "content": system}, *messages]]
        for step in range(rng.randint(3, 4)):
            messages += self._step(rng, has_reasoning)
            if rng.random() < 0.7:
                budget = f"<total_tokens>{90_000 - step} tokens left</total_tokens>"
                system += f"\n\n{budget}" if reminders == "budget" else ""
                messages += self._reminder(reminders, f"Reminder {step}: mind the tide.", budget)
            self.requests.append([{"role": "system", "content": system}, *messages])

    def _text(self, words):
        return f"w{next(self._numbers)}w" + " word" * words

    def _step(self, rng, has_reasoning):
        functions = [{"name": "cat", "arguments": {"path": self._text(1)}} for _ in range(rng.choice([1, 1, 2]))]
        calls = [{"id": f"toolu_{next(self._numbers):024}", "type": "function", "function": each} for each in functions]
        turn = {"role": "assistant", "content": rng.choice(["", "Let me look."]), "tool_calls": calls}
        if has_reasoning:
            turn["reasoning_content"] = self._text(60)
            self.thoughts.append(turn["reasoning_content"])
        return [turn, *({"role": "tool", "tool_call_id": call["id"], "content": self._text(80)} for call in calls)]

    def _reminder(self, kind, text, budget):
        if kind in ("system", "user"):
            self.reminders.append(text)
        return {
            "none": [],
            "system": [{"role": "system", "content": text}],
            "user": [{"role": "user", "content": f"<system-reminder>\n{text}\n</system-reminder>"}],
            "budget": [{"role": "system", "content": budget}],
        }[kind]

    def prompts(self, tokenizer):
        return [render_chat(tokenizer, messages, TOOLS, self.variables, Ending.NEW_TURN) for messages in self.requests]


def check_tool_loop(tokenizer, seed):
    """Check that each prompt starts with MIN_SHARED of the one before, and that reminders arrive and erase no reasoning."""
    for has_reasoning in (False, True):
        kept_thoughts = []
        for reminders in REMINDERS:
            loop = ToolLoop(seed, reminders, has_reasoning)
            prompts = loop.prompts(tokenizer)
            case = f"seed {seed}, reminders {reminders}, reasoning {has_reasoning}"
            for step, (before, after) in enumerate(pairwise(prompts)):
                shared = len(commonprefix([before, after])) / len(before)  # noqa: RUF071
                assert shared >= MIN_SHARED, f"{case}: step {step + 1} starts with {shared:.0%} of step {step}"
            assert all(reminder in prompts[-1] for reminder in loop.reminders), case
            assert "total_tokens" not in prompts[-1], case
            kept_thoughts.append([thought in prompts[-1] for thought in loop.thoughts])
            assert kept_thoughts[-1] == kept_thoughts[0], f"{case}: the reminders change which reasoning is kept"
