"""Tells a user of `dsd`, whose commands have fewer flags, where to set those that the node and the gateway advise."""

from dsd_client.__main__ import cli as client_cli
from dsd_core.errors import flags_in
from dsd_launcher.up_options import UP_FLAGS
from dsd_node.__main__ import cli as node_cli

USE_FLAGS = frozenset({"--chat-template", "--yarn"})
ABSENT_FLAGS = frozenset(f"--{key}" for key in (*node_cli.options, *client_cli.options)) - UP_FLAGS
"""The children of `dsd up` advise these only if they know no other remedy."""
START_COMMAND = "`dsd-node start --model "
"""How a node begins the command that serves another model."""


def for_up(message: str) -> str:
    message = message.replace(START_COMMAND, "`dsd up ")
    absent = " and ".join(sorted(ABSENT_FLAGS.intersection(flags_in(message))))
    return f"{message} (set {absent} in the settings file, which `dsd config show` names)" if absent else message


def for_use(message: str) -> str:
    """Do the same for `dsd use`, which has few of the flags, and name their command unless the message quotes one."""
    message = message.replace(START_COMMAND, "`dsd use ")
    flags = " and ".join(sorted((UP_FLAGS - USE_FLAGS).intersection(flags_in(message))))
    return for_up(f"{message} (`dsd up` takes {flags})" if flags and "`" not in message else message)
