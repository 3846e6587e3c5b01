"""`dsd backup` and `dsd restore`, which move a swarm's founder to a new machine."""

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dsd_core.address import Address
from dsd_core.cli import command
from dsd_core.errors import DsdError, StorageFull, UsageError
from dsd_core.local_state.home_files import Setup
from dsd_core.network import private_file
from dsd_core.network.access import control, ledger
from dsd_core.network.access.founder import PROOFS_FILE, founders_key
from dsd_core.network.access.owner_key import replace_owner_key
from dsd_core.network.identity import KEY_FILE, Identity
from dsd_core.network.joining import last_swarm
from dsd_core.network.tls.certificates import peer_id_at
from dsd_core.system import atomic_file
from dsd_launcher.backup_file import MAX_BYTES, Backup
from dsd_launcher.home import Home
from dsd_launcher.output import printable, show
from dsd_launcher.switching import plain_node_after_start
from dsd_launcher.up_options import backed_up
from dsd_node.switching import order_book

HANDSHAKE_SECONDS = 3.0
SWARM_FILES = (last_swarm.FILE, order_book.FILE, f"{ledger.DIRECTORY}/*.json", f"{control.DIRECTORY}/*")
"""The patterns of what a founder's node saves about a swarm that has run."""


# -- backup ----------------------------------------------------------------------------------------------------------------


def back_up(home: Home, target: Path, *, is_default_home: bool) -> None:
    """Write a backup to the new file `target`, or into that directory. Raises UsageError or StorageFull."""
    plain = plain_node_after_start(home, is_default_home=is_default_home)
    setup = None if plain else home.require_setup()
    backup = _backup_of(plain or home.node_dir, setup)
    if backup is None and setup and founders_key(home.node_dir, setup.seeds.secret):
        raise UsageError("this machine's node has not started in its swarm yet", "run `dsd up`, and try again")
    if backup is None:
        raise UsageError("only the machine that created a private swarm needs a backup", "run this there")
    try:
        if target.is_dir():
            target /= time.strftime("dsd-backup-%Y-%m-%d-%H%M%S.json")
        if target.exists():  # Checked here, since the file system of a USB stick lacks the links for an exclusive write.
            raise UsageError(f"{target} exists, and is not overwritten", "name a new file")
        with atomic_file.noting(target.parent, plain or home.directory), atomic_file.writing(target, is_private=True) as file:
            file.write(backup.encode())
    except OSError as error:
        kind = StorageFull if error.errno in StorageFull.NUMBERS else UsageError
        raise kind(f"cannot write {target}: {error.strerror}", "name another place") from None
    if setup:
        _note_advised(home, setup)
    show(f"saved the founder in {target}; `dsd restore FILE` brings it back on a new machine")
    show("Keep the file on another disk, and private: whoever has it controls the swarm.")


def _backup_of(node_dir: Path, setup: Setup | None) -> Backup | None:
    backup = Backup.of_node(node_dir)
    if backup is None or setup is None:
        return backup
    if backup.token.swarm != setup.seeds.swarm:
        return None
    return replace(backup, model=backup.model or setup.model or "", options=backed_up(setup.options))


def advise_backup(home: Home, setup: Setup, previous: Setup | None = None) -> None:
    """Tell a founder to make a backup: once for each swarm, and when an option changes that a backup holds."""
    if setup.is_founder and _note_advised(home, setup):
        show("Only this machine can invite, revoke and switch models. Run `dsd backup` once, in case its disk fails.\n")
    elif setup.is_founder and previous and backed_up(setup.options) != backed_up(previous.options):
        show("No backup has the new options yet. Run `dsd backup`, or a restore returns to the earlier ones.\n")


def _note_advised(home: Home, setup: Setup) -> bool:
    """Save that the owner knows of backups, and return whether that is new."""
    swarm = (setup.seeds.swarm or b"").hex().encode()
    with suppress(StorageFull, UsageError):
        if private_file.read(home.backup_advised_file) == swarm:
            return False
        private_file.replace(home.backup_advised_file, swarm)
    return True


# -- restore ---------------------------------------------------------------------------------------------------------------


def restore(home: Home, source: Path) -> None:
    """Make `home` the founder of a backup: a file, or a data directory, which may be its own. Raises DsdError."""
    backup = read_backup(source)
    _require_vacant(home, backup, source)
    addresses = [address for address, peer in backup.token.seeds if peer == backup.identity.peer_id]
    command.run(_require_stopped(backup, addresses))
    try:
        private_file.make_directory(home.directory)
    except OSError as error:
        raise UsageError(f"cannot create {home.directory}: {error.strerror}", "name another with --data-dir") from None
    backup.write_node(home.node_dir)
    replace_owner_key(home.node_dir)  # A backup does not know which keys have been replaced since.
    # The setup comes last, so that an interrupted restore can be repeated.
    setup = home.read_setup() or Setup((backup.code.encode(),), is_founder=True, options=backup.options)
    home.save_setup(setup)
    _note_advised(home, setup)

    show("restored: this machine is the founder; `dsd up` starts it, and members tell it of later revocations and switches")
    show("It admits nobody until members have told it. If too few of them will answer, run `dsd admit`.")
    _show_options(setup)
    if announced := setup.options.get("announce"):
        show(f"It announces {printable(announced)}: lead that to this machine, or run `dsd up --announce HOST:PORT`.")
    elif addresses:
        show(f"It was at {addresses[0]}. If a router forwards a port to it, run `dsd up --announce HOST:PORT`.")
    show("At a new address, a member that does not find it within a minute restarts with `dsd up --join HOST:PORT`.")
    show("If nobody can dial this machine, run that here instead, with the address of a member or relay.")


def _show_options(setup: Setup) -> None:
    """Name the options in force, and the privacy settings that are not, since they may be newer than the backup."""
    flags = " ".join(f"--{flag}={value}" for flag, value in backed_up(setup.options).items())
    show(f"It has these options: {printable(flags)}" if flags else "The backup has no options of `dsd up`.")
    if "trust" not in setup.options:
        show("Its prompts may reach every member. If you had limited that, run `dsd up --trust NAMES`.")
    if "prefix-cache-disk" not in setup.options:
        show("It caches prompts on its disk. If you had turned that off, run `dsd up --prefix-cache-disk 0`.")


def refuse_second_swarm(home: Home) -> None:
    """Raise UsageError if a home has no setup but a founder's files, for which `dsd up` would create another swarm."""
    for directory in () if home.read_setup() else (home.node_dir, home.directory):
        # A first `dsd up` with a mistyped model leaves a proof too, of a swarm that never ran.
        if any(directory.glob(PROOFS_FILE)) and any(any(directory.glob(pattern)) for pattern in SWARM_FILES):
            remedy = "resume it with `dsd restore` and that directory, or start another with `dsd up --new MODEL`"
            raise UsageError(f"the key in {directory} has already founded a swarm", remedy)


def read_backup(source: Path) -> Backup:
    """Read a file of `dsd backup`, or a copy of a founder's node directory or whole home. Raises UsageError."""
    try:
        if source.is_dir():
            return _read_directory(source)
        with source.open("rb") as file:
            return Backup.decode(file.read(MAX_BYTES), source)
    except OSError as error:
        raise UsageError(f"cannot read {error.filename or source}: {error.strerror}", "name the file of `dsd backup`") from None


def _read_directory(source: Path) -> Backup:
    """Read the founder's files where they are. A private copy of them would outlast a killed restore."""
    home = Home(source)
    node_dir = home.node_dir if home.node_dir.is_dir() else source
    try:
        with private_file.reading_copies():
            backup = _backup_of(node_dir, home.read_setup())
    except UsageError as error:
        raise UsageError(error.cause, "use another copy, even an older one") from None
    if backup is None:
        files = f"{KEY_FILE}, {PROOFS_FILE} and {last_swarm.FILE}"
        raise UsageError(f"{source} lacks a founder's {files}", "name the founder's data directory, or a file of `dsd backup`")
    return backup


def _require_vacant(home: Home, backup: Backup, source: Path) -> None:
    """Raise UsageError if the home has a swarm or a key to lose."""
    setup, token = home.read_setup(), last_swarm.LastSwarm(home.node_dir).read()
    elsewhere = f"restore into an empty --data-dir, or run `dsd down` and move {home.directory} away"
    if (setup and setup.seeds.swarm != backup.token.swarm) or (token and token.swarm != backup.token.swarm):
        raise UsageError(f"{source} is the backup of another swarm than this machine's", elsewhere)
    if home.is_running():
        raise UsageError("`dsd up` is running here, and its home is not overwritten", elsewhere)
    key = Identity.load_or_create(home.node_dir).peer_id if (home.node_dir / KEY_FILE).exists() else None
    if key != backup.identity.peer_id and (key or (setup and not setup.is_founder)):
        raise UsageError("this machine has a home with another key, which is not overwritten", elsewhere)
    if key and setup and source.resolve() not in (home.directory.resolve(), home.node_dir.resolve()):
        raise UsageError("this machine already is that founder, and is not overwritten", f"run `dsd up`, or {elsewhere}")


async def _require_stopped(backup: Backup, addresses: list[Address]) -> None:
    async def answers(address: Address) -> bool:
        with suppress(DsdError):
            return await peer_id_at(address, HANDSHAKE_SECONDS) == backup.identity.peer_id
        return False

    for address, is_running in zip(addresses, await asyncio.gather(*map(answers, addresses)), strict=True):
        if is_running:
            raise UsageError(f"this founder still runs at {address}, and a swarm has only one", "run `dsd down` there first")
