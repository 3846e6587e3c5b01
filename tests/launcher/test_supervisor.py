"""Restarts, pause and resume, with scripted children."""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import pytest

from dsd_core.errors import ProcessFailed
from dsd_core.local_state.home_files import LauncherState
from dsd_core.local_state.resting_node import WAKE_FILE
from dsd_core.system.tasks import first_of
from dsd_launcher import supervisor
from dsd_launcher.child import ChildProgram, Exit
from dsd_launcher.gateway import HomeControls
from dsd_launcher.home import Home, Wish
from dsd_launcher.output import UserOutput
from dsd_launcher.programs import GATEWAY, NODE
from dsd_launcher.progress import Progress
from dsd_launcher.supervisor import Supervisor
from dsd_node import control

READY = {"event": "ready", "layers": [0, 4], "model": "a/b", "peer_id": "id"}
CRASH = Exit(-9, "it was killed")


class Children:
    """Stands in for `run_child`. The node's first runs end as in `failures`; later ones serve until `crash` or a stop."""

    def __init__(self):
        self.failures = []
        self.node_runs = 0
        self.running = set()
        self.crash = asyncio.Queue()
        self.emit = None

    async def __call__(self, program, stop, on_event, on_log):
        on_event({"event": "started", "pid": 1})
        self.node_runs += program.name == NODE
        if program.name == NODE and self.failures:
            return self.failures.pop(0)
        self.running.add(program.name)
        try:
            if program.name == GATEWAY:
                await stop.wait()
                return Exit(0, "")
            self.emit = on_event
            on_event({"event": "listening", "peer_id": "id"})
            on_event(READY)
            if isinstance(ended := await first_of(self.crash.get(), stop.wait()), Exit):
                return ended
            return Exit(0, "")
        finally:
            self.running.discard(program.name)


@pytest.fixture
def home(tmp_path):
    return Home(tmp_path)


@pytest.fixture
def children(monkeypatch):
    scripted = Children()
    monkeypatch.setattr(supervisor, "run_child", scripted)
    monkeypatch.setattr(supervisor, "stop_signal", lambda **_: asyncio.Event())
    monkeypatch.setattr(supervisor, "POLL_SECONDS", 0.005)
    monkeypatch.setattr(supervisor, "ANSWER_SECONDS", 0.0)
    monkeypatch.setattr(supervisor, "FIRST_RESTART_SECONDS", 0.001)
    return scripted


async def supervise(home):
    with closing(UserOutput(home.log_file, verbose=False)) as output:
        await Supervisor(home, lambda name: ChildProgram(name, "", (), {}), Progress(LauncherState(), output, print)).run()


@asynccontextmanager
async def supervised(home):
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        tasks.create_task(supervise(home))
        yield
        home.set_wish(Wish.STOP, True)


async def until(holds):
    while not holds():  # noqa: ASYNC110
        await asyncio.sleep(0.002)


async def phase(home, name):
    await until(lambda: home.read_state().phase == name)


async def test_a_node_that_has_served_is_restarted_after_any_error(home, children, capsys):
    async with supervised(home):
        await phase(home, "serving")
        children.failures = [Exit(12, "the port is taken")] * (supervisor.MAX_FAILED_STARTS + 1)
        children.crash.put_nowait(CRASH)
        await until(lambda: not children.failures and NODE in children.running)
    printed = capsys.readouterr().out
    assert (printed.count("it was killed"), printed.count("the port is taken")) == (1, supervisor.MAX_FAILED_STARTS + 1)


@pytest.mark.parametrize(
    ("failure", "runs", "exit_code"), [(Exit(5, "no such model"), 1, 5), (CRASH, supervisor.MAX_FAILED_STARTS, 1)]
)
async def test_a_node_that_never_starts_ends_the_launcher_with_its_cause(home, children, failure, runs, exit_code):
    children.failures = [failure] * 10
    with pytest.raises(ExceptionGroup) as raised:
        await supervise(home)
    (error,) = raised.value.exceptions
    assert (type(error), error.exit_code, failure.cause in str(error)) == (ProcessFailed, exit_code, True)
    assert (children.node_runs, children.running) == (runs, set())


async def test_a_paused_node_keeps_running_and_reports_its_phases(home, children):
    async with supervised(home):
        await phase(home, "serving")
        home.set_paused(True)
        for event, name in (("pausing", "draining"), ("paused", "paused"), ("resumed", "starting")):
            children.emit({"event": event, "reason": "paused", "message": "its memory is free"})
            await phase(home, name)
        assert (children.node_runs, children.running) == (1, {NODE, GATEWAY})


async def test_a_pause_on_battery_is_published_with_its_cause_and_a_resume_wakes_the_node(home, children):
    async with supervised(home):
        await phase(home, "serving")
        assert not home.wake()
        children.emit({"event": "pausing", "reason": "battery"})
        await phase(home, "draining")
        assert home.read_state().detail.endswith("it is on battery")
        children.emit({"event": "waiting", "reason": "battery", "message": "on battery"})
        await phase(home, "waiting")
        assert (home.read_state().describe(), home.wake()) == ("waiting: on battery", True)
        assert (home.directory / WAKE_FILE).exists()


async def test_a_node_that_waits_for_its_restart_pauses_at_once(home, children, monkeypatch):
    monkeypatch.setattr(supervisor, "FIRST_RESTART_SECONDS", 60.0)
    async with supervised(home):
        await phase(home, "serving")
        children.crash.put_nowait(CRASH)
        for is_paused, name in ((True, "paused"), (False, "waiting")):
            home.set_paused(is_paused)
            await phase(home, name)
    assert children.node_runs == 1


async def test_a_stopping_node_serves_on_for_the_time_of_its_hand_over(home, children, monkeypatch):
    monkeypatch.setattr(supervisor, "ANSWER_SECONDS", 60.0)
    async with supervised(home):
        await phase(home, "serving")
        home.set_wish(Wish.STOP, True)
        await until(lambda: control.pending(home.node_dir))
        report, request = control.pending(home.node_dir)
        control.write_report(home.node_dir, replace(report, step="done"))
        await phase(home, "draining")
        assert (type(request), NODE in children.running) == (control.Leave, True)
        monkeypatch.setattr(supervisor, "STOP_HAND_OVER_SECONDS", 0.0)
        await until(lambda: NODE not in children.running)


async def test_a_restarted_node_does_not_find_the_request_to_leave(home, children):
    async with supervised(home):
        await phase(home, "serving")
        home.set_wish(Wish.RESTART, True)
        await until(lambda: children.node_runs == 2)
        assert control.pending(home.node_dir) is None


def test_a_peer_cannot_write_control_characters_to_the_terminal_or_the_log(home, capsys):
    with closing(UserOutput(home.log_file, verbose=False)) as output:
        progress = Progress(LauncherState(), output, print)
        for _ in range(2):
            progress.on_node_event({"event": "waiting", "message": "a\x1b[2Jb\x07"})
            progress.log_of(NODE)("warning", "waiting: a\x1b[2Jb\x07")
    assert capsys.readouterr().out == "waiting: a [2Jb \n"
    assert "\x1b" not in home.log_file.read_text()


def test_missing_layers_are_reported_only_once_this_machine_has_taken_its_share(home, capsys):
    with closing(UserOutput(home.log_file, verbose=False)) as output:
        progress = Progress(LauncherState(), output, print)
        for layers in ("0:8", "4:8"):
            progress.on_gateway_event({"event": "waiting", "reason": "layers", "message": f"no node holds {layers}"})
        progress.on_node_event(READY)
    assert capsys.readouterr().out == "serving: layers 0:4 of a/b\nwaiting: no node holds 4:8\n"


def test_the_page_never_sees_a_paused_machine_as_serving(home):
    home.publish(LauncherState("serving", "layers 0:4", "id"))
    controls = HomeControls(home)
    controls.set_paused(True)
    assert controls.machine().items() >= {"state": "draining", "detail": "", "is_paused": True, "peer_id": "id"}.items()


async def test_stopping_the_only_relay_warns(home, children, capsys):
    async with supervised(home):
        await phase(home, "serving")
        children.emit({"event": "relay", "is_sole": True})
    assert "warning: this is the only relay" in capsys.readouterr().out
