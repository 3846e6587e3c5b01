"""No request is lost to the server closing an idle keep-alive connection."""

import asyncio

import httpx
import pytest

from tests.core.network.test_http_server import serving

pytestmark = pytest.mark.faults("failover")

IDLE_SECONDS = (4.9, 5.0, 5.1, 14.9, 15.0, 15.1, 59.9, 60.0, 60.1, 89.9, 90.0, 90.1)
"""Around the moments at which servers and clients close, unless told otherwise."""
CONNECTIONS = 10
"""For each."""


@pytest.mark.waits
async def test_idle_keep_alive_connections_are_reused() -> None:
    async def ask_twice(url: str, idle: float) -> bool:
        """Whether the second request went by the first one's connection."""

        async def ask() -> object:
            return (await http.post(url)).extensions["network_stream"].get_extra_info("client_addr")

        async with httpx.AsyncClient(limits=httpx.Limits(max_connections=1, keepalive_expiry=None)) as http:
            ours = await ask()
            await asyncio.sleep(idle)
            return await ask() == ours

    async with serving("127.0.0.1") as port:
        asked = [ask_twice(f"http://127.0.0.1:{port}", idle) for idle in IDLE_SECONDS for _ in range(CONNECTIONS)]
        kept = await asyncio.gather(*asked)
    print(f"{sum(kept)} of {len(kept)} connections were kept")
    assert all(kept)
