"""The options of a node's earlier starts, so that a restart without flags takes no more than its volunteer gave.

They are in `options.json` in the data directory: `version` 1, and `options` with a string or a boolean for each flag.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dsd_core.cli.settings import settable
from dsd_core.cli.unsaved_options import naming_unsaved
from dsd_core.errors import StorageFull, UsageError
from dsd_core.network import private_file
from dsd_core.network.private_json import MAX_FILE_BYTES, write_json
from dsd_core.system.shell import command_line
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, decode, parse_json
from dsd_node.commands.model_options import name_with_options
from dsd_node.commands.node_options import node_config
from dsd_node.commands.option_table import NODE_OPTIONS, OptionKind, flags_of
from dsd_node.directory_lock import DirectoryLock
from dsd_node.node_config import NodeConfig

log = logging.getLogger(__name__)

FILE, VERSION = "options.json", 1
Options = dict[str, str | bool]

LIMITS, OF_NETWORK, OF_MODEL = flags_of(OptionKind.LIMIT), flags_of(OptionKind.ADDRESS), flags_of(OptionKind.MODEL)
SAVED = (*LIMITS, *OF_NETWORK, *OF_MODEL)
OF_SWARM = ("join", "private")
"""A node that listens saves these as its swarm's token."""
ENDED_BY = {
    "join": (*OF_NETWORK, *OF_MODEL),
    "listen": OF_NETWORK,
    "insecure-loopback": OF_NETWORK,
    "model": (*OF_NETWORK, *OF_MODEL),
    "role": (*OF_NETWORK, *OF_MODEL),
}
"""The saved options that no longer apply once a flag is given: they describe another swarm, address or model.

A start that names its model must not be open to other machines because an earlier one was.
"""
EXPLICIT = (ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT)


@dataclass(slots=True)
class SavedOptions:
    """The options that one start saves. All methods block."""

    data_dir: Path
    earlier: Options
    current: Options
    reused: Options
    """The part of `current` that comes from earlier starts."""
    forgotten: Options
    """The earlier options that belong to another swarm, address or model."""
    given: list[str]
    """The flags that this start has named, of those that can be saved."""
    _has_joined: bool = False
    _written: Options | None = None

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Save the limits before anything can fail, and if the block raises, name the options that are not saved."""
        with naming_unsaved(self._unsaved_flags):
            if self._earlier_with_limits() != self.earlier:
                # The directory may be that of another node. A disk that refuses is reported by `save`, or with the error.
                with suppress(StorageFull, UsageError), DirectoryLock(self.data_dir) as lock:
                    lock.take()
                    self._write(self._earlier_with_limits())
            yield

    def save(self, *, is_private: bool) -> None:
        """Save all options, once the node listens. A private swarm's model is left out, as it would undo a later switch."""
        self._has_joined = True
        if is_private:
            self._drop_model()
        self._write_or_warn(self.current)

    def forget_model(self) -> None:
        """Save the options without the model, after a switch that a restart must not undo."""
        self._drop_model()
        self._write_or_warn(self.current)

    def _drop_model(self) -> None:
        if self.current.get("layers", "auto") == "auto":
            self.current.pop("model", None)

    def roll_back(self) -> None:
        """Forget the options with which the node could not start, but no limit."""
        self._write_or_warn(self._earlier_with_limits())

    def _earlier_with_limits(self) -> Options:
        others = {flag: value for flag, value in self.earlier.items() if flag not in LIMITS}
        return others | {flag: value for flag, value in self.current.items() if flag in LIMITS}

    def _unsaved_flags(self) -> list[str]:
        stored = self.earlier if self._written is None else self._written
        return [
            f"--{flag}"
            for flag in self.given
            if (not self._has_joined if flag in OF_SWARM else self.current.get(flag) != stored.get(flag))
        ]

    def _write_or_warn(self, options: Options) -> None:
        try:
            self._write(options)
        except (StorageFull, UsageError) as error:
            log.warning("the next start needs these options again: %s", error)

    def _write(self, options: Options) -> None:
        write_json(self.data_dir / FILE, {"version": VERSION, "options": options})
        self._written = options


def with_saved_options(given: Mapping[str, Any]) -> tuple[NodeConfig, SavedOptions | None]:
    """Return the settings of the running command, with the saved options that it does not override. Raises UsageError.

    Flags and the environment precede the saved options, and those precede config.toml. `dsd up` saves its own.
    """
    given = dict(given)
    settings = given.get("chat_template"), given.get("yarn")
    config = node_config(given)
    if config.beside:  # The settings of a model are meant for the first node's.
        return config, None
    if (data_dir := config.data_dir) is None or config.pause_dir:
        return replace(config, model=name_with_options(config.model, *settings)), None
    context = click.get_current_context()
    names = {flag: str(option.name) for flag, option in settable(context.command).items() if option.name in given}
    explicit = {flag: given[name] for flag, name in names.items() if context.get_parameter_source(name) in EXPLICIT}
    earlier = {} if given.get("fresh") else read_options(data_dir)
    ended = {*explicit, *(each for flag in explicit for each in ENDED_BY.get(flag, ()))}
    reused = {flag: value for flag, value in earlier.items() if flag in names and flag not in ended}
    for flag, value in reused.items():
        given[names[flag]] = NODE_OPTIONS[flag].read(value)
        context.set_parameter_source(names[flag], ParameterSource.DEFAULT_MAP)
    if settings != (None, None):  # They are saved as a part of the model's name.
        given["model"] = explicit["model"] = name_with_options(given["model"], *settings)
    try:
        config = node_config(given | {"data_dir": data_dir})
    except UsageError as error:  # The command line alone has passed.
        error.add_note(f"{data_dir / FILE} adds {as_flags(reused)}")
        raise

    to_save = {flag: value for flag, value in explicit.items() if flag in SAVED and value != ""}
    current = reused | {flag: NODE_OPTIONS[flag].as_saved(value) for flag, value in to_save.items()}
    if "join" in explicit and not config.listen.is_loopback:  # Without --join, the default is loopback.
        current.setdefault("listen", str(config.listen))
    forgotten = {flag: value for flag, value in earlier.items() if current.get(flag) != value and flag not in explicit}
    named = [flag for flag, value in explicit.items() if flag in SAVED or (flag in OF_SWARM and value)]
    of_same_model = earlier if current.get("model") == earlier.get("model") else {}
    new = [flag for flag in ("layers", "draft-head") if flag in to_save and current[flag] != of_same_model.get(flag)]
    return replace(config, new_options=new), SavedOptions(data_dir, earlier, current, reused, forgotten, named)


def read_options(data_dir: Path) -> Options:
    """Return the saved options by flag. Raises UsageError unless every one is understood, since it may be a limit."""
    path = data_dir / FILE
    if (content := private_file.read(path, MAX_FILE_BYTES)) is None:
        return {}
    try:
        return _parse(decode(content))
    except ValueError as error:
        repair = SAVE_AS_UTF_8 if isinstance(error, NotText) else "repair the file"
        remedy = "give your limits again with `dsd-node start --fresh --memory GIB ...`"
        raise UsageError(f"the options in {path} cannot be used: {error}", repair, remedy) from None


def _parse(text: str) -> Options:
    stored = parse_json(text)
    if not isinstance(stored, dict) or stored.keys() != {"version", "options"} or not isinstance(stored["options"], dict):
        raise ValueError("it must have a version and options")
    if stored["version"] != VERSION:
        raise ValueError(f"its version is not the number {VERSION}, so it may be from a later release")
    return {flag: _checked(flag, value) for flag, value in stored["options"].items()}


def _checked(flag: str, value: object) -> str | bool:
    """Return a stored value, with a number as its text. Raises ValueError, which names the flag and the reason."""
    if flag not in SAVED:
        raise ValueError(f"{flag[:40]!r} is no saved option")
    option = NODE_OPTIONS[flag]
    if type(value) in (int, float):
        value = option.as_saved(value)
    if not isinstance(value, str | bool) or value == "" or isinstance(value, bool) != option.is_switch:
        raise ValueError(f"{flag!r} must be {'true or false, without quotes' if option.is_switch else 'a text or a number'}")
    try:
        option.read(value)
    except UsageError as error:
        raise ValueError(error.cause) from None
    return value


def as_flags(options: Options) -> str:
    """Return options as they would be typed."""
    words = []
    for flag, value in options.items():
        words += [f"--{flag}", value] if isinstance(value, str) else [NODE_OPTIONS[flag].switch_flag(is_on=value)]
    return command_line(words)
