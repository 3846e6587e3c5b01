"""Child processes start without gRPC's fork handlers. As on macOS, they are forked, and gRPC polls with `poll`."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.faults("commands"), pytest.mark.skipif(sys.platform == "win32", reason="Windows does not fork")]

VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"
STARTS_CHILDREN = """
import asyncio, subprocess, sys
import click
from {program}.__main__ import cli, main

assert "grpc" not in sys.modules
subprocess._USE_VFORK = False

async def start_children():
    import grpc.aio
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{{port}}") as channel:
        await channel.channel_ready()
        for _ in range(40):
            await asyncio.to_thread(subprocess.run, ["true"])
    await server.stop(None)

cli.add_command(click.Command("children", callback=lambda: asyncio.run(start_children())))
main()
"""


def run(code, *arguments, **variables):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    environment = inherited | {"GRPC_POLL_STRATEGY": "poll", "GRPC_TRACE": "fork", "GRPC_VERBOSITY": "info"} | variables
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=True)


def handler_lines(program, **variables):
    lines = run(STARTS_CHILDREN.format(program=program), "children", **variables).stderr.splitlines()
    return [line for line in lines if "fork" in line.lower() and "gRPC Tracers" not in line]


@pytest.mark.parametrize("program", ["dsd_launcher", "dsd_node", "dsd_client"])
def test_a_command_runs_no_fork_handler(program):
    assert handler_lines(program) == []


def test_the_users_own_setting_turns_the_handlers_on():
    assert len(handler_lines("dsd_node", **{VARIABLE: "1"})) >= 40


@pytest.mark.usefixtures("true_starts")  # A zygote may have imported the SDK already.
def test_the_sdk_leaves_the_choice_to_its_host_program():
    code = f"import os; from dsd_client import Client, SyncClient; print(os.environ.get({VARIABLE!r}))"
    assert run(code).stdout == "None\n"


@pytest.mark.parametrize("variables", [{}, {VARIABLE: "1"}])
def test_a_launched_agent_gets_only_the_users_own_setting(variables):
    show = f"lambda: print(command.users_environment().get({VARIABLE!r}))"
    code = f"import click; from dsd_core.cli import command; command.main(click.Command('dsd', callback={show}), 'dsd')"
    assert run(code, **variables).stdout == f"{variables.get(VARIABLE)}\n"
