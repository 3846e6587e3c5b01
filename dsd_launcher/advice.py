"""Rewords the advice of the node and the gateway for a user of `dsd`, whose commands have fewer flags."""

import re

from dsd_core.errors import ErrorText
from dsd_launcher.up_options import UP_FLAGS

_FLAG = re.compile(r"(?<![\w-])--[a-z][a-z-]*")
_COMMAND = re.compile(r"`[^`]*`|pip install .*")
"""A quoted command, or an `install_command`, which ends its message."""


def for_up(message: str) -> str:
    """Leave out the remedies that need a flag which `dsd up` lacks. If none is left, say where such a flag is set."""
    text = ErrorText.of(message)
    if _flags_in(text.remedy) <= UP_FLAGS:
        return message
    if kept := tuple(remedy for remedy in text.remedies if _flags_in(remedy) <= UP_FLAGS):
        return str(ErrorText(text.cause, kept))

    def as_setting(flag: re.Match[str]) -> str:
        return flag[0] if flag[0] in UP_FLAGS else f"the setting `{flag[0].removeprefix('--')}`"

    return f"{text.cause}; {_FLAG.sub(as_setting, text.remedy)} (`dsd-node config show` lists the settings)"


def for_use(message: str) -> str:
    """Do the same for `dsd use`, which has none of the flags, and name their command unless the message does."""
    message = for_up(message)
    return message if _COMMAND.search(message) else _FLAG.sub(lambda flag: f"`dsd up {flag[0]}`", message)


def _flags_in(text: str) -> set[str]:
    """Return the flags that are not part of a command."""
    return set(_FLAG.findall(_COMMAND.sub("", text)))
