"""The worker process: its messages, its lifetime, and the errors that its exit causes."""

import io
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from dsd_core.errors import PeerLost, UsageError
from dsd_core.system import piped_process
from dsd_engine.llama_cpp.ipc import process
from dsd_engine.llama_cpp.ipc.messages import Message, error_fields, error_of, read, write
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native import library
from testbed.processes import spawn


@pytest.fixture
def worker() -> Iterator[WorkerProcess]:
    started = WorkerProcess.start()
    yield started
    started.close()


def is_alive(pid: int) -> bool:
    """Nor is it dead and waiting for somebody to notice."""
    try:
        os.kill(pid, 0)
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except ProcessLookupError:
        return False
    except FileNotFoundError:  # gone just now, or a system without such files
        return not Path("/proc/self").exists()


def test_messages_round_trip_and_truncated_ones_read_as_none() -> None:
    stream = io.BytesIO()
    arrays = np.arange(6, dtype=np.float32).reshape(2, 3), np.empty((0, 4), np.int32), np.arange(8, dtype=np.int64)[::2]
    write(stream, Message("compute", {"text": "naïve"}, arrays))
    whole = stream.getvalue()
    stream.seek(0)
    found = read(stream)
    assert found is not None
    assert (found.kind, found.fields) == ("compute", {"text": "naïve"})
    for sent, came in zip(arrays, found.arrays, strict=True):
        assert came.dtype == sent.dtype
        np.testing.assert_array_equal(came, sent)
    assert read(stream) is None
    assert all(read(io.BytesIO(whole[:length])) is None for length in range(len(whole)))


def test_a_crashed_worker_reports_its_exception_and_fails_later_requests(worker: WorkerProcess) -> None:
    devices = worker.ask("devices").fields["devices"]
    assert "cpu" in [name for name, *_ in devices]
    with pytest.raises(PeerLost, match=r"llama\.cpp ended \(KeyError: 'nonsense'\); open the session again"):
        worker.ask("nonsense")
    with pytest.raises(PeerLost, match=r"llama\.cpp ended"):
        worker.ask("devices")
    assert worker.ended


def test_a_killed_worker_is_reported_as_possibly_out_of_memory(worker: WorkerProcess) -> None:
    os.kill(worker.pid, signal.SIGKILL)
    with pytest.raises(PeerLost, match="it was killed, possibly out of memory"):
        worker.ask("devices")


def test_an_unresponsive_worker_times_out(worker: WorkerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "WORKER_TIMEOUT_SECONDS", 0.05)
    os.kill(worker.pid, signal.SIGSTOP)
    with pytest.raises(process.TimedOut, match="did not answer"):
        worker.ask("devices")


@pytest.mark.parametrize(
    ("measured", "rows", "timeout"),
    [({}, 1, 600), ({1: 0.05}, 1, 121), ({1: 0.05}, 100, 220), ({1: 0.05, 64: 0.2}, 128, 128), ({512: 40}, 512, 600)],
)
def test_the_timeout_of_a_pass_follows_the_measured_ones(measured, rows, timeout):
    timeouts = process.PassTimeout()
    for measured_rows, seconds in measured.items():
        timeouts.record(measured_rows, seconds)
    assert (timeouts.seconds(rows), timeouts.seconds(0)) == (pytest.approx(timeout), 600)


def test_an_unknown_library_is_refused_by_the_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(library.VARIABLE, __file__)
    with pytest.raises(UsageError, match=r"cannot be used as llama\.cpp's library"):
        WorkerProcess.start()


@pytest.mark.skipif(sys.platform == "win32", reason="signals")
def test_a_worker_exits_when_its_parent_is_killed() -> None:
    program = (
        "import time; from dsd_engine.llama_cpp.ipc.process import WorkerProcess; "
        "print(WorkerProcess.start().pid, flush=True); time.sleep(60)"
    )
    with spawn([sys.executable, "-c", program], stdout=subprocess.PIPE) as owner:
        assert owner.stdout
        pid = int(owner.stdout.readline())
        assert is_alive(pid)
        assert os.getpgid(pid) != os.getpgid(owner.pid), "the terminal's Ctrl-C would reach it"
        owner.kill()
        owner.wait()
    deadline = time.monotonic() + 10
    while is_alive(pid):
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.skipif(sys.prefix == sys.base_prefix, reason="it needs a venv")
def test_a_process_bypasses_the_venvs_launcher_and_stays_in_the_venv(tmp_path, monkeypatch):
    monkeypatch.setattr(piped_process, "VENV_HAS_LAUNCHER", True)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    (tmp_path / "whereabouts.py").write_text("import os, sys\nprint(os.getpid(), sys.prefix)")
    with piped_process.spawn("whereabouts", stderr=subprocess.DEVNULL, defaults={}) as child:
        assert child.args[0] == sys._base_executable
        assert child.stdout.read().decode().strip() == f"{child.pid} {sys.prefix}"


def test_an_error_is_read_from_an_event_with_other_fields() -> None:
    sent = UsageError("the port is taken", "choose another")
    received = error_of({"kind": "down", "link": 1, **error_fields(sent)})
    assert (type(received), str(received)) == (UsageError, str(sent))
