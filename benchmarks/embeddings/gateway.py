"""Runs a gateway in a process of its own."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from testbed.processes import spawn_async


@asynccontextmanager
async def gateway(joins: Sequence[str], *options: str) -> AsyncIterator[str]:
    """Start a gateway process with these command-line options and yield its URL."""
    options = (*(word for join in joins for word in ("--join", join)), *options, "--port", "0", "--json")
    async with spawn_async(
        sys.executable, "-m", "dsd_client", "serve", *options, stdout=asyncio.subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        yield json.loads(await process.stdout.readline())["url"]
