"""`dsd up`: settle the setup, say how to add a machine, and run the node and the gateway."""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial

import psutil

from dsd_core.address import Address
from dsd_core.cli import command
from dsd_core.cli.child_process import ORPHAN_SECONDS
from dsd_core.cli.unsaved_options import naming_unsaved
from dsd_core.errors import ProcessFailed, StorageFull, UsageError
from dsd_core.local_state.home_files import LauncherState, Setup
from dsd_core.network import private_file
from dsd_core.network.access.owner_key import owners_link
from dsd_core.release import RELEASE
from dsd_launcher.backup import advise_backup
from dsd_launcher.browser import open_page
from dsd_launcher.child import ChildProgram
from dsd_launcher.home import Home, Wish
from dsd_launcher.invitation import introduction, invitation
from dsd_launcher.live_settings import change_settings, live_variables
from dsd_launcher.output import UserOutput, printable, show
from dsd_launcher.ports import Ports, choose_ports
from dsd_launcher.preflight import require_device, require_drafter, require_memory, require_servable
from dsd_launcher.programs import NODE, gateway_program, node_program, second_program
from dsd_launcher.progress import Progress
from dsd_launcher.saved_setup import rolled_back, unsaved_flags
from dsd_launcher.second_model import SECOND
from dsd_launcher.supervisor import Supervisor
from dsd_launcher.switching import apply_auto_switch
from dsd_launcher.up_options import OF_ONE_MODEL, SAVED_OPTIONS, for_another_model
from dsd_launcher.volunteering import describe_terms
from dsd_node.directory_lock import DirectoryLock
from dsd_node.pause_request import end_untimed_pause
from dsd_node.prefix_expiry import delete_plain_prefixes
from dsd_node.reachability.announced_address import dns_advice, is_numeric_public

LOCK_ATTEMPTS, LOCK_PAUSE_SECONDS = 5, 0.1
"""Other commands hold the lock for an instant, to see whether a launcher runs."""
BROWSER_SECONDS = 2.0
"""How long a command that is about to exit waits for the browser to start."""


@dataclass(frozen=True, slots=True)
class Presentation:
    """How one run of `dsd up` presents itself. None of this is saved."""

    opens_browser: bool
    is_service: bool
    """Whether a service manager started it. Its output then goes to a system log, and a pause stays in force."""
    verbose: bool


def up(home: Home, update: Callable[[Setup | None], Setup], presentation: Presentation) -> None:
    """Run this machine with the setup that `update` makes of the saved one, until it is stopped. Raises DsdError."""
    private_file.require_connected(home.directory)  # Otherwise this would seem to be the first start.
    previous = home.read_setup()
    setup = update(previous)
    if setup.seeds.anchor is None:  # A browser would cover the terms, and invite a prompt that strangers can read.
        presentation = replace(presentation, opens_browser=False)
    with _only_launcher(home) as is_only:
        if not is_only:
            if setup == previous:
                _show_running(home, setup, presentation)
            else:
                change_settings(home, setup, previous)
            return
        is_new_code = previous is None or previous.model is None or not previous.is_same_swarm(setup)
        if setup.is_founder and setup.model and is_new_code:
            require_servable(setup.model)
        device = setup.options.get("device", "auto")
        if setup.seeds.may_serve and device not in ("auto", "cpu", previous and previous.options.get("device")):
            require_device(device)
        require_drafter(setup, previous, may_wait=True)
        _wait_for_orphans(home)
        if not setup.seeds.may_serve:  # Otherwise its node does this.
            delete_plain_prefixes(home.node_dir)
        require_memory(setup, previous, is_start=True)
        for wish in (Wish.STOP, Wish.RESTART, Wish.AT_ONCE):
            home.set_wish(wish, False)
        ports = choose_ports(setup)
        if setup.seeds.anchor is None and not presentation.is_service:
            show(describe_terms(home, setup, ports))
        home.replace_setup(setup, previous)
        apply_auto_switch(home, setup)
        state = LauncherState(listen=str(ports.node), environment=live_variables(), release=RELEASE)
        home.publish(state)
        if not presentation.is_service:
            end_untimed_pause(home.directory)
            _show_invitation(home, setup, state)
            advise_backup(home, setup, previous)
        with closing(UserOutput(home.log_file, verbose=presentation.verbose)) as output:
            output.log("dsd", f"this machine runs DSD {RELEASE}")
            _say_notes(output, home, setup, previous, ports)
            progress = Progress(state, output, partial(_hand_over_page, home, presentation))
            programs = _Programs(home, setup, ports, output, progress, _new_options(setup, previous))
            progress.on_switch = programs.keep_model
            try:
                command.run(Supervisor(home, programs, progress, has_node=setup.seeds.may_serve).run())
            except* ProcessFailed:
                if setup != previous and not progress.is_expelled:  # The options did not cause an expulsion.
                    _roll_back(home, previous, output)
                raise


def naming_unsaved_options(home: Home, given: Mapping[str, str]) -> AbstractContextManager[None]:
    """Return a context whose error or interruption names those of the `given` options that are not saved then."""
    before = home.read_setup()

    def unsaved() -> list[str]:
        with suppress(UsageError):  # A file that is damaged meanwhile is reported by the next command.
            return unsaved_flags(given, before, home.read_setup())
        return []

    return naming_unsaved(unsaved)


def _new_options(setup: Setup, previous: Setup | None) -> list[str]:
    """Return the options of a model that this start has changed. The node refuses them if they do not suit it."""
    earlier = previous.options if previous and previous.model == setup.model else {}
    return [flag for flag, value in setup.options.items() if flag in OF_ONE_MODEL and value != earlier.get(flag)]


def _roll_back(home: Home, previous: Setup | None, output: UserOutput) -> None:
    refused = home.require_setup()  # A second `dsd up` may have added a limit.
    home.save_setup(kept := rolled_back(refused, previous))
    if refused.model and kept.model != refused.model:
        output.say(f"note: the model {refused.model} is not saved for the next start")


@contextmanager
def _only_launcher(home: Home) -> Iterator[bool]:
    """Hold the directory's lock for the block, and yield False if another launcher has it."""
    if not home.directory.exists():
        home.publish(LauncherState())  # creates the directory, for its owner only
    with DirectoryLock(home.directory) as lock:
        for _ in range(LOCK_ATTEMPTS):
            try:
                lock.take()
            except UsageError:
                time.sleep(LOCK_PAUSE_SECONDS)
            else:
                yield True
                return
    yield False


def _show_running(home: Home, setup: Setup, presentation: Presentation) -> None:
    state = home.read_state()
    show(f"`dsd up` is already running here ({printable(state.describe())}); `dsd down` stops it")
    if state.url:
        show(f"page: {state.describe_page()}")
        _hand_over_page(home, presentation, state.url, BROWSER_SECONDS)
    if not presentation.is_service:
        _show_invitation(home, setup, state)


def _wait_for_orphans(home: Home) -> None:
    """Wait for the children of a killed launcher, which exit by themselves but hold their ports until then."""
    deadline = time.monotonic() + 2 * ORPHAN_SECONDS
    for pid in home.read_state().pids.values():
        with suppress(psutil.Error):
            # A pid may have been reused, and an exited process has no command line.
            while any(str(home.directory) in word for word in psutil.Process(pid).cmdline()) and time.monotonic() < deadline:
                time.sleep(0.05)


class _Programs:
    """Builds a child's command anew for each start, since `dsd use` and a second `dsd up` change the saved setup."""

    def __init__(self, home: Home, setup: Setup, ports: Ports, output: UserOutput, progress: Progress, new: list[str]) -> None:
        self._home = home
        self._setup = setup
        self._ports = ports
        self._last: dict[str, ChildProgram] = {}
        self._output = output
        self._progress = progress
        self._new_options = new

    def __call__(self, name: str) -> ChildProgram:
        self._refresh()
        if name == SECOND:
            if reserve := self._progress.second.reserve:  # Without one, the supervisor is about to end that node.
                self._last[name] = second_program(self._home, self._setup, self._ports, reserve)
            return self._last[name]
        if NODE in self._progress.has_worked:
            self._new_options = []
        try:
            build = partial(node_program, new_options=self._new_options) if name == NODE else gateway_program
            self._last[name] = build(self._home, self._setup, self._ports)
        except UsageError:  # config.toml has become invalid, which the child reports.
            if name not in self._last:
                raise
        return self._last[name]

    def keep_model(self, model: str) -> None:
        """Start the node with the model of `dsd use` from now on. A founder orders the model that it is started with."""
        self._refresh()
        self._setup = replace(self._setup, model=model, options=for_another_model(self._setup.options))
        try:
            self._home.save_setup(self._setup)
        except (StorageFull, UsageError) as error:
            self._output.warn("warning", f"the next `dsd up` returns to the earlier model: {error}")

    def _refresh(self) -> None:
        with suppress(UsageError):  # A file that is damaged meanwhile is reported by the next command.
            self._setup = replace(self._setup, options=self._home.require_setup().options)


# -- what the user sees ----------------------------------------------------------------------------------------------------


def _hand_over_page(home: Home, presentation: Presentation, url: str, wait_seconds: float = 0.0) -> None:
    """Give the owner's key to the browser, and print its link for other browsers. That bypasses the log."""
    if presentation.is_service:
        return
    try:
        link = owners_link(url, home.owner_key())
    except (StorageFull, UsageError) as error:  # The page still chats.
        show(f"warning: the page has no controls: {error}")
        link = None
    else:
        show(f"your own link, with this machine's controls: {link}")
    if presentation.opens_browser:
        open_page(home, url, link, wait_seconds)


def _show_invitation(home: Home, setup: Setup, state: LauncherState) -> None:
    """Print the commands for the next machine. They hold the secret, so they bypass the log."""
    commands = invitation(home, setup, state.listen)
    show(f"{introduction(home, setup)}:\n\n    {commands['command']}\n")
    if commands["command_with_host"]:
        show(f"If it is in another network, or finds nobody:\n\n    {commands['command_with_host']}\n")


def _say_notes(output: UserOutput, home: Home, setup: Setup, previous: Setup | None, ports: Ports) -> None:
    if previous and not previous.is_same_swarm(setup):
        output.say(f"note: this machine has left its last swarm, whose code is kept in {home.swarm_file(previous)}")
    if setup.model and not setup.is_founder:
        output.say("note: this machine keeps the model that you named, whatever `dsd use` orders; `dsd up --model=` ends that")
    if previous and (ended := sorted((previous.options.keys() - setup.options.keys()) & OF_ONE_MODEL)):
        output.say(f"note: this machine no longer has --{' or --'.join(ended)}")
    if unknown := sorted(setup.options.keys() - SAVED_OPTIONS.keys()):
        output.say(f"note: {home.setup_file} has options that this release ignores: {', '.join(unknown)}")
    if setup.seeds.anchor is None:
        output.say("note: this swarm is public, so its volunteers can read what you send")
    elif previous and previous.is_same_swarm(setup) and set(setup.join) > set(previous.join):
        output.say("note: this machine stays in its private swarm; `dsd up --new --join HOST` leaves it for a public one")
    if ports.node.is_loopback and setup.seeds.may_serve:
        output.say(f"note: the node listens on {ports.node}, so other machines cannot reach it")
    announce = setup.options.get("announce")
    if announce and setup != previous and is_numeric_public(address := Address.parse_host(announce)):
        output.say(f"note: {dns_advice(address)}")
    for usual, port in ports.replaced.items():
        output.say(f"note: another program uses port {usual}, so DSD takes {port}")
