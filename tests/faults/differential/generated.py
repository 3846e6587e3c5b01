"""Inputs that the cases of both servers share, fixed or drawn from a seeded `random.Random`."""

from tests.scale import count

SEEDS = range(count(40, 50, 2000))
WORDS = ["the", "tide", "Heron", "73519", "atlas-db-02", "plain", "море", "海", "quick", "brown", "fox", "jumps", "(a, b)"]
PROMPT = "the quick brown fox jumps" + "." * 70 + "over"
"""Most of its letters lie before the last 64 tokens."""
SCHEMA = {"enum": ["yes"]}
TOOL = {"type": "function", "function": {"name": "clock", "description": "Time.", "parameters": {"type": "object"}}}
IMAGE = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="


def turns(*texts):
    return [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]


def text(random, most_words=12):
    return " ".join(random.choices(WORDS, k=random.randint(1, most_words)))


def history(random):
    system = [{"role": "system", "content": text(random)}] * random.randrange(2)
    return system + turns(*(text(random) for _ in range(random.choice((1, 3, 7)))))


def sampling(random):
    """Return greedy settings, under the names that both servers use."""
    choices = {
        "presence_penalty": (0, 0.5, 1.5, -0.5),
        "frequency_penalty": (0, 0.3, 1, -0.2),
        "top_k": (0, 1, 40, 40.0),
        "top_p": (0.5, 1),
        "min_p": (0, 0.1),
        "seed": (-1, 0, 42),
        "stop": ([], ["q"], ["zz", "e"]),
    }
    drawn = {name: random.choice(values) for name, values in choices.items() if random.random() < 0.5}
    return drawn | {"repeat_penalty": random.choice((1, 1.05, 1.3)), "repeat_last_n": random.choice((0, 1, 5, 16, 64, 999))}
