"""Send several requests without asyncio, and print the throughput of each."""

import sys

from dsd_client import DsdError, SyncClient

QUESTIONS = (
    "Mia has 12 shells. She finds 30 more. How many shells does Mia have?",
    "Tom has 9 bags with 4 marbles each. He gives 6 to Mia. How many marbles does Tom have?",
)

try:
    with SyncClient(join=sys.argv[1:]) as client:
        for question in QUESTIONS:
            result = client.generate(f"Question: {question}\nAnswer:", max_new_tokens=32, stop=["\nQuestion:"])
            print(f"{question}\n{result.text.strip()} ({result.stats.tokens_per_second:.0f} tokens/s)")
except DsdError as error:  # the message names the cause and what to do
    sys.exit(str(error))
