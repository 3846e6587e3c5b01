"""A client that fills a stranger's quota of sessions, begins an answer in each, says so, and waits to be killed.

    python -m tests.faults.holder JOIN MODEL DATA_DIR
"""

import asyncio
import sys
from contextlib import AsyncExitStack
from pathlib import Path

from dsd_node.limits.kv_budget import share_of
from dsd_node.limits.quotas import MAX_SESSIONS, PEER_SHARE
from tests.swarm_client import swarm_client

TOKENS = 16
SESSIONS = share_of(MAX_SESSIONS, PEER_SHARE, stranger=True)


async def main(join: str, model: str, data_dir: str) -> None:
    async with swarm_client([join], model, "none", data_dir=Path(data_dir)) as client, AsyncExitStack() as sessions:
        for _ in range(SESSIONS):
            answers = await sessions.enter_async_context(client.conversation(positions=TOKENS, speculation="off"))
            async for _ in answers.ask([5, 6, 7], max_new_tokens=1):
                pass
        print("holding", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
