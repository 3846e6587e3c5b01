"""Generate one completion. Pass the addresses or join tokens of your nodes."""

import asyncio
import sys

from dsd_client import Client


async def main() -> None:
    async with Client(join=sys.argv[1:]) as client:
        question = "Mia has 17 shells. She finds 25 more. How many shells does Mia have?"
        result = await client.generate(f"Question: {question}\nAnswer:", max_new_tokens=48)
        print(result.text.strip())


asyncio.run(main())
