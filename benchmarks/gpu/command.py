"""Prove a CUDA machine with both backends, and write one report.

    python -m benchmarks gpu [STEP...]

It writes random models that fit the card, of up to 40 GB in all, and later runs reuse them. The card should be otherwise idle.
A wrong result, or a step that does not finish, fails the command. A missed goal of speed is only reported, and so is a step
that the machine lacks something for. The report is rewritten after every step.
"""

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.gpu import report
from benchmarks.gpu.report import Check, Section, Verdict
from benchmarks.gpu.rig import open_card
from benchmarks.gpu.steps import STEPS
from dsd_core.errors import DsdError
from testbed.processes import KILL, how_it_ended, spawn_async

STOP_SECONDS = 20.0
"""How long a late step may take to stop its programs, and to remove its network namespaces."""
TINY_PATIENCE = 3
"""The tiny form runs beside other tests, so its deadlines are this much longer."""
TINY_VARIABLES = {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = _parser()
    given = parser.parse_args(arguments)
    if unknown := [name for name in given.steps if name not in STEPS]:
        parser.error(f"there is no step {unknown[0]}; choose from {', '.join(STEPS)}")
    try:
        open_card(is_tiny=given.tiny)
        sections = await _run(given.steps or list(STEPS), given)
    except (DsdError, OSError) as error:
        sys.exit(f"gpu: {error}")
    if report.has_failed(sections):
        sys.exit(1)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("steps", nargs="*", metavar="STEP", help=f"of {', '.join(STEPS)} (all)")
    add("--folder", type=_absolute, default="build/gpu", metavar="DIR", help="for the models and the logs (%(default)s)")
    add("--report", type=_absolute, metavar="FILE", help="(report.md in that folder)")
    add("--rpc", type=_absolute, metavar="DIR", help="llama-server and ggml-rpc-server (the folder of llama.cpp's library)")
    add("--tiny", action="store_true", help="test the command itself, with tiny models on the CPU")
    return parser


def _absolute(text: str) -> Path:
    return Path(text).resolve()


async def _run(names: Sequence[str], given: argparse.Namespace) -> list[Section]:
    file, sections = given.report or given.folder / "report.md", list[Section]()
    given.folder.mkdir(parents=True, exist_ok=True)
    file.write_text(report.render(sections, names, is_tiny=given.tiny))
    for number, name in enumerate(names, 1):
        print(f"{STEPS[name].title} ({name})", flush=True)
        started = time.monotonic()
        checks = await _run_step(name, given)
        sections.append(Section(name, STEPS[name].title, time.monotonic() - started, checks))
        file.write_text(report.render(sections, names[number:], is_tiny=given.tiny))
        print(f"  {sections[-1].seconds:.0f} s", flush=True)
    print(f"{report.summary(sections, ())}\nThe report is {file}.")
    return sections


async def _run_step(name: str, given: argparse.Namespace) -> list[Check]:
    """Run a step in a process of its own, which takes its memory of the card and any crash with it."""
    logs, models = given.folder / "logs" / name, given.folder / "models"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    setup = {"name": name, "models": models, "logs": logs, "rpc_programs": given.rpc, "is_tiny": given.tiny}
    first_card = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    variables = {"HF_HOME": str(models / "cache"), "HF_HUB_OFFLINE": "1"}
    variables |= TINY_VARIABLES if given.tiny else {"CUDA_VISIBLE_DEVICES": first_card}
    command = sys.executable, "-m", "benchmarks.gpu.steps", json.dumps(setup, default=str)
    seconds = STEPS[name].deadline_seconds * (TINY_PATIENCE if given.tiny else 1)
    return await checks_of(command, variables, logs / "step.log", seconds)


async def checks_of(command: Sequence[str], variables: Mapping[str, str], log: Path, seconds: float) -> list[Check]:
    """Run a step's process for at most `seconds`, and return its checks. A crash or a delay adds one that has failed."""
    checks = list[Check]()

    def add(check: Check) -> None:
        checks.append(check)
        print(f"  {check.verdict}: {check.subject}: {check.result}", flush=True)

    with log.open("wb") as errors:
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": errors}
        async with spawn_async(*command, stop=KILL, env={**os.environ, **variables}, process_group=0, **pipes) as process:
            assert process.stdout is not None
            try:
                async with asyncio.timeout(seconds):
                    async for line in process.stdout:
                        if line.startswith(b"{"):  # Native code may print as well.
                            fields = json.loads(line)
                            add(Check(fields["subject"], fields["result"], Verdict(fields["verdict"])))
                    problem = f"it ended with {how_it_ended(status)}" if (status := await process.wait()) else ""
            except TimeoutError:
                problem = f"it was stopped after {seconds:.0f} s"
            finally:
                await _stop(process)
    if problem:
        add(Check("The step finishes", f"{problem} (the logs are in {log.parent})", Verdict.FAILED))
    return checks


async def _stop(process: asyncio.subprocess.Process) -> None:
    """Let a step clean up, and then kill whatever it has started, so that the next one finds the card empty."""
    if process.returncode is not None:
        return
    family = []
    with suppress(psutil.NoSuchProcess, ProcessLookupError, TimeoutError):
        family = psutil.Process(process.pid).children(recursive=True)
        process.terminate()
        await asyncio.wait_for(process.wait(), STOP_SECONDS)
    for member in family:
        with suppress(psutil.NoSuchProcess):
            member.kill()
