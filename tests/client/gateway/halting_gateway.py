"""A gateway to be killed: `python -m tests.client.gateway.halting_gateway DATA_DIR PORT` prints its port, and serves the page.

Each answer halts in the middle, and a continued one ends.
"""

import asyncio
import sys
from pathlib import Path

from dsd_client.gateway.app import AppState
from dsd_client.gateway.chats.completions import Completions
from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.sse import encode_event
from dsd_client.gateway.server import serve
from dsd_core.network.http_server import listen

OWNER_KEY = "0123456789abcdef"


async def stream(_, body):
    if body.get("continue_final_message"):
        yield encode_event({"choices": [{"delta": {"content": " it"}, "finish_reason": "stop"}]})
        return
    yield encode_event({"choices": [{"delta": {"content": "half of"}}]})
    await asyncio.Event().wait()


async def main(data_dir, port):
    Completions.stream = stream
    with listen("127.0.0.1", port) as listener:
        print(listener.getsockname()[1], flush=True)
        await serve(AppState(Gateway(None, GatewayConfig(data_dir=data_dir, owner_key=lambda: OWNER_KEY))), listener)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))
