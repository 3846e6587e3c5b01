"""Random chats in every order that the API accepts."""

import random
from itertools import count

NULLABLE = {"properties": {"of": {"type": ["string", "null"]}, "at": {"$ref": "#/$defs/At"}}, "$defs": {"At": {}}}
SIMPLE = {"type": "object", "properties": {"of": {"type": "string", "description": "What."}}}


def random_chat(seed):
    """Return messages, tools, and the unique words that the prompt must contain."""
    rng, numbers, words = random.Random(seed), count(), []

    def word():
        words.append(f"w{next(numbers)}w")
        return words[-1]

    tools = [
        {"type": "function", "function": {"name": word(), "parameters": rng.choice([SIMPLE, SIMPLE, NULLABLE]), **described}}
        for described in rng.choices([{}, {"description": "Counts."}], k=rng.randrange(3))
    ]
    messages = [{"role": "system", "content": word()} for _ in range(rng.randrange(3))]
    unanswered = []
    for _ in range(rng.randint(1, 9)):
        kind = rng.choice(["system", "user", "user", "user", "assistant", "assistant", "calls", "calls", "empty"])
        if kind == "calls":
            calls = [
                {"id": f"call_{next(numbers):024}", "type": "function", "function": {"name": "f", "arguments": {"of": word()}}}
                for _ in range(rng.randint(1, 2))
            ]
            reasoning = rng.choice([{}, {"reasoning_content": "Hm."}])
            messages.append({"role": "assistant", "content": rng.choice(["", "Wait."]), "tool_calls": calls, **reasoning})
            unanswered += calls
        elif kind == "empty":
            messages.append({"role": rng.choice(["system", "user", "assistant"]), "content": ""})
        else:
            messages.append({"role": kind, "content": word()})
        while unanswered and rng.random() < 0.85:
            messages.append({"role": "tool", "tool_call_id": unanswered.pop(0)["id"], "content": word()})
    return messages, tools, words
