"""Answer a question with Python functions as tools.

    python examples/agent.py "How many lamps are in stock?"

Where `dsd up` does not run, set DSD_JOIN to the swarm's address or code.
"""

import sys

from dsd_client import SyncClient


def stock(item: str) -> int:
    """Return how many of an item are in stock. Its name is in the singular."""
    return {"lamp": 7, "chair": 0}[item]


async def price(item: str) -> float:
    """Return an item's price in euros. Its name is in the singular."""
    return {"lamp": 19.5, "chair": 45.0}[item]


# The model sees a tool's exception, and answers in words after at most four rounds of calls.
answer = SyncClient().chat(sys.argv[1], tools=[stock, price], run_tools=4, on_call=print, max_tokens=256)
print(answer.text)
