"""The jobs that run a command, from its start to its exit."""

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import cache

from benchmarks.features.rig import TIMEOUT_SECONDS, Rig, Run, Server, require, require_output
from testbed.emulation.virtual_gpu.hollow_hub import hollow_hub
from testbed.processes import run_to_end

DSD = "-m", "dsd_launcher"


async def python(run: Run, arguments: Sequence[str], expected: str, server: Server | None = None) -> str:
    """Time a Python process that has to print `expected`. It sees only a stand-in hub, and none of the user's files."""
    environment = _environment(run.rig)
    with run.timing(server, is_local=True):
        streams = {"stdin": subprocess.DEVNULL, "stderr": subprocess.PIPE}
        done = await run_to_end(sys.executable, *arguments, seconds=TIMEOUT_SECONDS, env=environment, **streams)
    require(done.returncode == 0 and expected in done.stdout, done)
    return done.stdout


async def with_swarm(run: Run, arguments: Sequence[str], expected: str) -> str:
    server = await run.server()
    return await python(run, [*DSD, *arguments, f"--join={server.join}", f"--model={run.rig.model()}"], expected, server)


async def chat(run: Run) -> None:
    arguments = "chat", run.prose(5), f"--max-new-tokens={run.size}", "--speculation=off", f"--data-dir={run.new_folder()}"
    require_output(await with_swarm(run, arguments, ""), run.size)


async def plan(run: Run, machines: int) -> None:
    """Plan a 70B for so many PCs with 24 GB on the card and 64 GB of RAM. The warm-up has stored its header."""
    await python(run, [*DSD, "plan", "--model=llama3.3-70b", f"--machines={'+'.join(['24/64'] * machines)}"], "tokens/s")


@cache
def _environment(rig: Rig) -> Mapping[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("XDG_", "HF_", "DSD_JOIN"))}
    return inherited | rig.enter_context(hollow_hub()).environment | {"HOME": str(rig.folder)}
