"""In a command, a gRPC message wakes no thread of gRPC's pool. Each such wake-up delays a frame, while the GPUs are idle."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.faults("commands"), pytest.mark.skipif(sys.platform != "linux", reason="only Linux is configured")]

ROUND_TRIPS = 200
COUNTS_WAKE_UPS = f"""
import asyncio, pathlib, sys
import click
from dsd_core.cli import command

assert "grpc" not in sys.modules

def wake_ups_of_the_pool():
    threads = [task for task in pathlib.Path("/proc/self/task").iterdir() if "event_engine" in (task / "comm").read_text()]
    lines = [line for task in threads for line in (task / "status").read_text().splitlines()]
    return sum(int(line.split()[1]) for line in lines if line.startswith("voluntary_ctxt_switches"))

async def echo(messages, _):
    async for message in messages:
        yield message

async def count():
    import grpc.aio
    methods = dict(echo=grpc.stream_stream_rpc_method_handler(echo))
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{{port}}", [("grpc.enable_http_proxy", 0)]) as channel:
        await channel.channel_ready()
        stream, before = channel.stream_stream("/test/echo")(), wake_ups_of_the_pool()
        for _ in range({ROUND_TRIPS}):
            await stream.write(b"frame")
            await stream.read()
        print(wake_ups_of_the_pool() - before)
    await server.stop(None)

command.main(click.Command("count", callback=lambda: asyncio.run(count())), "count")
"""


def wake_ups(**variables):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    program = [sys.executable, "-c", COUNTS_WAKE_UPS]
    return int(subprocess.check_output(program, env=inherited | variables, timeout=60))


def test_a_commands_messages_bypass_the_thread_pool():
    assert wake_ups() < ROUND_TRIPS / 2


def test_the_users_own_experiments_bring_the_pool_back():
    assert wake_ups(GRPC_EXPERIMENTS="") > ROUND_TRIPS / 2
