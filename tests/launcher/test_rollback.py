"""Every option of `dsd up` against every way in which its start can end, with scripted children."""

import asyncio
import os
from contextlib import ExitStack
from dataclasses import replace

import pytest

from dsd_core.cli import command
from dsd_core.errors import AddressInUse, DsdError, ProcessFailed, Refused, StorageFull, UsageError, flags_in
from dsd_core.local_state.home_files import Setup
from dsd_core.network.access.invitation import Invitation
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_launcher import supervisor, up
from dsd_launcher.__main__ import cli
from dsd_launcher.child import Exit
from dsd_launcher.home import Home, Wish
from dsd_launcher.programs import GATEWAY, NODE
from dsd_launcher.up_options import LIMIT_FLAGS, SAVED_OPTIONS, as_arguments
from dsd_node.directory_lock import DirectoryLock
from tests.launcher.test_option_table import VALUES

EARLIER = {"memory": "8", "trust": "east,west", "listen": "0.0.0.0:4100", "acceptance": "late", "port": "4181"}


class Machine:
    """A machine with a saved swarm, whose children run until one of them meets its fate."""

    def __init__(self, directory, monkeypatch, capsys, cleanup):
        self.home, self.patch, self.capsys, self.cleanup = Home(directory), monkeypatch.setattr, capsys, cleanup
        self.more = []
        self.after_a_kill = None
        self.join(may_serve=True)
        self.patch(supervisor, "FIRST_RESTART_SECONDS", 0)
        self.patch(supervisor, "POLL_SECONDS", 0.001)
        self.patch(up, "LOCK_PAUSE_SECONDS", 0)
        self.patch(up, "require_memory", lambda *_, is_start: None)

    def join(self, *, may_serve):
        invitation = Invitation.issue(Identity.ephemeral(), b"p" * 16, "west", may_serve=may_serve)
        token = JoinToken((), b"swarm", b"s" * 32, invitation).encode()
        self.home.save_setup(Setup((token,), "smollm2", is_founder=True, options=EARLIER))

    def child(self, name, fate, *events):
        """`fate` is the child's exit code, or a function to call."""

        async def run_child(program, stop, on_event, on_log):
            if program.name == name:
                self.after_a_kill = self.home.read_setup().options
                for event in events:
                    on_event(event)
                if isinstance(fate, int):
                    return Exit(fate, "it has ended")
                fate()
            await stop.wait()
            return Exit(0, "")

        self.patch(supervisor, "run_child", run_child)

    def fail_at(self, owner, step, error):
        self.patch(owner, step, lambda *_: throw(error))

    def run_another(self):
        self.cleanup.enter_context(DirectoryLock(self.home.directory)).take()

    def up(self, options):
        """Return the flags that `dsd up` names as not saved."""
        arguments = as_arguments(SAVED_OPTIONS.values(), options)
        notes = ()
        try:
            cli.main(["up", "--service", f"--data-dir={self.home.directory}", *arguments, *self.more], standalone_mode=False)
        except (DsdError, ExceptionGroup, RuntimeError, asyncio.CancelledError) as error:  # click's Abort is a RuntimeError.
            notes = getattr(error, "__notes__", ())
        self.printed = self.capsys.readouterr()
        said = " ".join([self.printed.err, *notes]).partition("not saved for the next start:")[2]
        return {flag.removeprefix("--") for flag in flags_in(said)}


def throw(error):
    raise error


@pytest.fixture
def machine(tmp_path, monkeypatch, capsys):
    with ExitStack() as cleanup:
        yield Machine(tmp_path, monkeypatch, capsys, cleanup)


ALL, LIMITS, NONE = set(SAVED_OPTIONS), LIMIT_FLAGS, set()
ENDINGS = {
    "dsd down": (ALL, lambda m: m.child(NODE, lambda: m.home.set_wish(Wish.STOP, True))),
    "a second Ctrl-C": (ALL, lambda m: m.patch(command, "run", lambda run: (run.close(), throw(KeyboardInterrupt())))),
    "a crash of the launcher": (ALL, lambda m: m.child(NODE, lambda: throw(RuntimeError()))),
    "a revoked member": (ALL, lambda m: m.child(NODE, UsageError.exit_code, {"event": "expelled"})),
    "a revoked guest": (ALL - {"also"}, lambda m: (m.join(may_serve=False), m.child(GATEWAY, Refused.exit_code))),
    "a node that keeps crashing": (LIMITS, lambda m: m.child(NODE, -9)),
    "a gateway that keeps crashing": (LIMITS, lambda m: m.child(GATEWAY, 1)),
    **{
        f"{error.__name__} of the {name}": (LIMITS, lambda m, name=name, error=error: m.child(name, error.exit_code))
        for name in (NODE, GATEWAY)
        for error in supervisor.PERMANENT_ERRORS
    },
    "a mistyped code": (NONE, lambda m: m.more.append("--join=AAAAA-AAAAA-AAAAA-AAAAAA")),
    "a model that cannot serve": (
        NONE,
        lambda m: (m.more.append("--new"), m.fail_at(up, "require_servable", ProcessFailed("no such model", 5))),
    ),
    "Ctrl-C before the children": (NONE, lambda m: m.fail_at(up, "_wait_for_orphans", KeyboardInterrupt())),
    "no free port": (NONE, lambda m: m.fail_at(up, "choose_ports", AddressInUse("all are in use"))),
    "a full disk": (NONE, lambda m: m.fail_at(Home, "save_setup", StorageFull("no space"))),
    "a running launcher": (NONE, Machine.run_another),
}
"""The options that are saved after each ending, and the function that brings it about."""


@pytest.mark.sampled("commands")
@pytest.mark.parametrize("ending", ENDINGS)
def test_however_a_start_ends_no_limit_is_rolled_back_and_what_is_not_saved_is_named(machine, ending):
    kept, prepare = ENDINGS[ending]
    prepare(machine)
    given = {flag: VALUES[flag] for flag in SAVED_OPTIONS if flag != "also" or machine.home.read_setup().seeds.may_serve}
    named = machine.up(given)
    assert machine.home.read_setup().options == EARLIER | {flag: VALUES[flag] for flag in kept}
    assert named == given.keys() - kept
    assert machine.after_a_kill in (None, given)


@pytest.mark.parametrize("error", supervisor.PERMANENT_ERRORS)
def test_a_service_that_cannot_start_changes_no_option(machine, error):
    machine.home.save_setup(saved := replace(machine.home.read_setup(), options=VALUES))
    machine.child(NODE, error.exit_code)
    assert (machine.up({}), machine.home.read_setup()) == (set(), saved)


def test_a_failed_start_keeps_the_limit_of_a_second_command_and_names_its_model(machine):
    def limit_and_fail():
        setup = machine.home.read_setup()
        machine.home.save_setup(replace(setup, options={**setup.options, "memory": "1"}))
        raise ProcessFailed("it does not start", 1)

    machine.child(NODE, limit_and_fail)
    machine.more.append("qwen3-8b")
    assert machine.up({"port": "4180"}) == {"port"}
    assert (machine.home.read_setup().options, machine.home.read_setup().model) == (EARLIER | {"memory": "1"}, "smollm2")
    assert "note: the model qwen3-8b is not saved" in machine.printed.out


def test_a_saved_option_that_this_release_does_not_know_is_named(machine):
    machine.home.save_setup(replace(machine.home.read_setup(), options=EARLIER | {"trsut": "west"}))
    machine.child(NODE, UsageError.exit_code)
    machine.up({})
    assert "options that this release ignores: trsut" in machine.printed.out


def test_the_error_names_the_unsaved_options_in_its_one_line(machine, monkeypatch):
    machine.child(GATEWAY, AddressInUse.exit_code)
    monkeypatch.setattr("sys.argv", ["dsd", "up", "--service", "--port=1", f"--data-dir={machine.home.directory}"])
    for name in ("standard_streams.prepare_streams", "stop_signals.handle_console_events", "gc.freeze"):
        monkeypatch.setattr(f"dsd_core.cli.command.{name}", lambda **_: None)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    with pytest.raises(SystemExit, match="12"):
        command.main(cli, "dsd")
    assert machine.capsys.readouterr().err == "dsd: it has ended (not saved for the next start: --port)\n"
