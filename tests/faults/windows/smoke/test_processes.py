"""llama.cpp workers, child processes, and the event loop."""

import asyncio
import socket
import statistics
import subprocess
import sys
from contextlib import closing

import psutil
import pytest

from dsd_core.cli.child_process import start_child, stop_child
from dsd_core.errors import TimedOut
from dsd_core.system.event_loop import new_event_loop
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from tests.faults.windows.smoke.programs import Program, eventually, have_ended, windows_only

CHILD = """
import asyncio, click
from dsd_core.cli import command, stop_signals

async def serve():
    stop = stop_signals.stop_signal()
    print("serving", flush=True)
    await stop.wait()
    print("draining", flush=True)
    await asyncio.sleep({drain_seconds})
    print("drained", flush=True)

command.main(click.command()(lambda: command.run(serve())), "child", terminated=0)
"""
PARENT = """
import asyncio
from dsd_core.cli.child_process import start_child

async def main():
    await (await start_child("child")).wait()

asyncio.run(main())
"""
BUSY_WORKER = """
import time
from dsd_engine.llama_cpp.worker import __main__ as worker
worker.serve = lambda *_: (print("busy", flush=True), time.sleep(600))
worker.main()
"""
OWNER_OF_BUSY_WORKER = f"""
import subprocess, time
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
popen = subprocess.Popen
subprocess.Popen = lambda command, **options: popen([command[0], "-c", {BUSY_WORKER!r}, "library"], **options)
worker = WorkerProcess("library")
while not worker._stderr_tail:
    time.sleep(0.05)
print(*worker._stderr_tail, flush=True)
time.sleep(600)
"""


def run_in_loop(coroutine):
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(coroutine)


def test_a_frozen_worker_times_out_and_is_killed():
    with closing(WorkerProcess.start()) as worker:
        assert worker.ask("devices", patience=60).fields["devices"]
        interpreter = psutil.Process(worker.pid)  # No launcher comes between, also in a virtual environment on Windows.
        processes = [interpreter, *interpreter.children()]
        interpreter.suspend()
        with pytest.raises(TimedOut, match="did not answer for 1 seconds"):
            worker.ask("devices", patience=1, padding="x" * 1_000_000)  # More than a pipe holds, so the write blocks.
        eventually(lambda: have_ended(processes), 30)


def test_a_busy_worker_dies_with_its_parent():
    # Killing a virtual environment's launcher may end all descendants, so kill the interpreter itself.
    with Program("-c", f"import os; print('pid', os.getpid())\n{OWNER_OF_BUSY_WORKER}") as program:
        program.wait_for("busy")
        owner = psutil.Process(int(program.wait_for("pid").split()[1]))
        workers = owner.children(recursive=True)
        assert workers
        owner.kill()
        eventually(lambda: have_ended(workers), 30)


def test_a_child_drains_when_it_is_asked_to_stop(folder, monkeypatch):
    (folder / "child.py").write_text(CHILD.format(drain_seconds=0.2), "utf-8")
    monkeypatch.chdir(folder)

    async def start_and_stop():
        child = await start_child("child", stdout=subprocess.PIPE)
        await child.stdout.readline()
        return await stop_child(child, 60), (await child.stdout.read()).split(), await stop_child(child, 60)

    assert run_in_loop(start_and_stop()) == (0, [b"draining", b"drained"], 0)


def test_a_child_does_not_outlive_its_parent_however_long_it_would_drain(folder):
    (folder / "child.py").write_text(CHILD.format(drain_seconds=600), "utf-8")
    with Program("-c", PARENT, cwd=folder) as parent:
        parent.wait_for("serving")
        descendants = parent.descendants
        parent.process.kill()
        eventually(lambda: have_ended(descendants), 30)
        assert "draining" in parent.log


def test_a_second_stop_request_cuts_the_drain_short():
    with Program("-c", CHILD.format(drain_seconds=600)) as program:
        program.wait_for("serving")
        program.send("ctrl-break")
        program.wait_for("draining")
        program.send("ctrl-break")
        assert program.wait() == 0


@windows_only
def test_a_long_drain_ends_before_windows_kills_a_process_whose_console_has_closed():
    with Program("-c", "import atexit; atexit.register(print, 'cleaned up')" + CHILD.format(drain_seconds=600)) as program:
        program.wait_for("serving")
        program.send("close")
        program.wait()
        assert program.log.split() == ["serving", "draining", "cleaned", "up"]


def test_ctrl_c_interrupts_a_blocking_call_of_the_sdk():
    code = "from dsd_client.sdk.event_loop_thread import Job; print('waiting', flush=True); Job(None).result()"
    with Program("-c", code) as program:
        program.wait_for("waiting")
        program.send("ctrl-c")
        program.wait_for("KeyboardInterrupt")


def test_the_event_loop_clock_resolves_less_than_a_millisecond():
    async def ticks():
        now = asyncio.get_running_loop().time
        for _ in range(9):
            before = now()
            while (after := now()) == before:
                pass
            yield after - before

    async def median_tick():
        return statistics.median([tick async for tick in ticks()])

    assert run_in_loop(median_tick()) < 5e-4


@windows_only
def test_the_event_loop_opts_out_of_ecoqos_and_of_coarse_timers(monkeypatch):
    from dsd_core.system.windows import kernel

    calls = []
    monkeypatch.setattr(kernel.kernel32, "SetProcessInformation", lambda _, kind, state, size: calls.append((kind, *state)))
    new_event_loop().close()
    assert calls == [(4, 1, 0b001, 0), (4, 1, 0b101, 0)]


@windows_only
def test_a_worker_opts_out_of_ecoqos():
    code = BUSY_WORKER.replace('(print("busy", flush=True), time.sleep(600))', "None").replace(
        "worker.main()",
        "from dsd_core.system.windows import kernel\nkernel.disable_power_throttling = lambda: exit(7)\nworker.main()",
    )
    assert subprocess.run([sys.executable, "-c", code, "library"], stdin=subprocess.DEVNULL, check=False).returncode == 7


@windows_only
def test_a_listener_survives_a_connection_that_is_reset_while_it_is_accepted(monkeypatch):
    accept, resets = asyncio.IocpProactor.accept, [OSError(22, "The network name is no longer available", None, 64)]

    async def accept_or_reset(proactor, listener):
        if resets:
            raise resets.pop()
        return await accept(proactor, listener)

    monkeypatch.setattr(asyncio.IocpProactor, "accept", lambda *given: asyncio.ensure_future(accept_or_reset(*given)))

    async def connect():
        accepted = asyncio.Queue()
        async with await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), "127.0.0.1", 0) as server:
            await asyncio.sleep(0.1)
            with socket.create_connection(server.sockets[0].getsockname()):
                (await asyncio.wait_for(accepted.get(), 30)).close()

    run_in_loop(connect())
    assert not resets
