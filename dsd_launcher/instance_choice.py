"""Decides which of this user's instances a command means."""

import os
from contextlib import suppress
from pathlib import Path

import click

from dsd_core.cli import settings
from dsd_core.errors import UsageError
from dsd_core.local_state.node_files import STATE_FILE, node_directories
from dsd_core.network import private_file
from dsd_core.network.joining import last_swarm
from dsd_launcher.home import Home
from dsd_launcher.instance import Instance
from dsd_launcher.plain_node import PlainNode
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands import saved_options

PLAIN_NODES_FILES = (STATE_FILE, saved_options.FILE, last_swarm.FILE)


def choose_instance(data_dir: Path | None) -> Instance:
    """Return the instance in `data_dir`, or else the one that runs, or else the only one.

    Among several, `dsd up` comes first, and a note says so. On a machine without any, it is the default one of `dsd up`.
    Raises UsageError if only the user can tell which plain node is meant.
    """
    if data_dir:
        return _own(_instance_in(data_dir.absolute()))
    known = known_instances()
    meant = [each for each in known if each.is_running()] or known
    if not meant:
        return Home()
    if len(meant) > 1 and not isinstance(meant[0], Home):
        raise ambiguous(meant)
    if len(known) > 1:
        note_choice(meant[0])
    return _own(meant[0])


def known_instances() -> list[Instance]:
    """Return those that have run in a default directory, or in the one that the settings name. That of `dsd up` is first."""
    home, directories = Home(), node_directories()
    with suppress(UsageError):  # A damaged settings file must not keep anyone from stopping a node.
        if configured := settings.configured(node_cli, "data-dir"):
            directories.append(Path(os.path.expanduser(configured[0])).absolute())
    plain = [PlainNode(directory) for directory in dict.fromkeys(directories) if _is_plain_nodes(directory)]
    return [home, *plain] if home.setup_file.exists() or home.is_running() else [*plain]


def ambiguous(instances: list[Instance]) -> UsageError:
    flags = (f"--data-dir {each.directory}" for each in instances)
    return UsageError(f"this machine has {len(instances)} nodes", f"name one with {' or '.join(flags)}")


def note_choice(instance: Instance) -> None:
    click.echo(f"note: this is about {instance.name} in {instance.directory}; --data-dir names another", err=True)


def _own(instance: Instance) -> Instance:
    """Raise UsageError if the instance's directory is another user's, or cannot be read."""
    private_file.exists(instance.directory / STATE_FILE)
    return instance


def _instance_in(directory: Path) -> Instance:
    if _is_plain_nodes(directory):
        return PlainNode(directory)
    return Home(directory.parent if _is_launchers_node(directory) else directory)


def _is_plain_nodes(directory: Path) -> bool:
    # Unlike Path.exists, os.path.exists takes a directory that cannot be entered.
    is_launchers = os.path.exists(Home(directory).setup_file) or _is_launchers_node(directory)
    return not is_launchers and any(os.path.exists(directory / name) for name in PLAIN_NODES_FILES)


def _is_launchers_node(directory: Path) -> bool:
    home = Home(directory.parent)
    return directory == home.node_dir and os.path.exists(home.setup_file)
