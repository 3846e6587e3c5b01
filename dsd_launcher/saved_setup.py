"""Applies the arguments of `dsd up` to a machine's saved setup."""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, replace

import click

from dsd_client.__main__ import cli as client_cli
from dsd_core.address import DEFAULT_PORT, Address
from dsd_core.cli import settings
from dsd_core.cli.option_types import require_whole_list
from dsd_core.errors import ErrorText, UsageError
from dsd_core.local_state.home_files import HOW_TO_START, Setup
from dsd_core.model_settings import split_name
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.seeds import Seeds, rejoin_tokens
from dsd_launcher.model_names import is_host, model_name
from dsd_launcher.up_options import FOR_NODE, LIMIT_FLAGS, SAVED_OPTIONS, as_arguments, as_text, for_another_model
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands.model_options import name_with_options
from dsd_node.commands.node_options import node_config
from dsd_node.node_config import NodeConfig

WORD = re.compile(r"[^.:]*")
"""A name without a domain or port is rather a PC at home, or a part of a code, than the address of a public swarm."""
LISTS = ("device", "hours", "trust")
"""The options whose value may be a list with commas."""


def updated(
    saved: Setup | None,
    argument: str | None,
    join: Sequence[str],
    options: Mapping[str, str],
    *,
    new: bool,
    new_code: Callable[[], JoinCode] = JoinCode.generate,
    is_restored: bool = False,
    chat_template: str | None = None,
    yarn: str | None = None,
) -> Setup:
    """Return the setup that `dsd up` runs, given the saved one and the command line. Raises UsageError.

    `argument` is a model, or else a host if it follows a join code. An empty value, also of `argument`, removes the saved
    one. `new_code` creates a swarm. A founder that `is_restored` needs no model, since it resumes its latest order.
    """
    if new and join and not _are_hosts(join):
        raise UsageError("--new creates a swarm, and --join enters one", "leave out one of them")
    if argument and argument.startswith(","):
        raise UsageError("no model begins with a comma", "write an option's list without spaces, as in --trust A,B")
    model = None
    if argument and join and is_host(argument):
        join = [*join, argument]
    elif argument:
        model = model_name(argument)

    if join:
        setup = _joined(None if new else saved, join)
    elif saved is None or new:
        setup = Setup((), saved.model if saved else None, is_founder=True)
    else:
        setup = saved
    if options.get("auto-switch") and not setup.is_founder:
        raise UsageError("only the machine that created this swarm switches its model", "pass --auto-switch there")
    model = None if argument == "" else model or setup.model
    if model and setup.model and split_name(setup.model)[0] == model:  # Naming a model again keeps its settings.
        model = setup.model
    model = name_with_options(model, chat_template, yarn)
    earlier = saved.options if saved else {}
    if saved and not _keeps_model(saved, replace(setup, model=model), is_new=new):
        earlier = for_another_model(earlier)
    merged = {**earlier, **checked_options(options)}
    setup = replace(setup, model=model, options={flag: value for flag, value in merged.items() if value})
    require_valid_options(setup.options)
    if "also" in setup.options and setup.join and (obstacle := _why_no_second_node(setup.seeds)):
        if "also" in options:
            raise UsageError(obstacle, "leave it out")
        setup = replace(setup, options={flag: value for flag, value in setup.options.items() if flag != "also"})
    if options.keys() & {"host", "api-key"}:
        _require_key_beyond_loopback(setup)
    if setup.is_founder and setup.model is None and not (is_restored and setup.join):
        raise UsageError("no model is chosen yet", HOW_TO_START)
    return setup if setup.join else replace(setup, join=(new_code().encode(),))


def _keeps_model(saved: Setup, setup: Setup, *, is_new: bool) -> bool:
    """A machine that names no model serves that of its swarm. A model's settings, such as --yarn, do not make it another."""
    if saved.model and setup.model:
        return split_name(saved.model)[0] == split_name(setup.model)[0]
    return saved.model == setup.model and not is_new and saved.is_same_swarm(setup)


def checked_options(given: Mapping[str, str]) -> dict[str, str]:
    """Return options from the command line in the form in which they are saved. Raises UsageError."""
    return {flag: value and _checked(flag, value) for flag, value in given.items()}


def _checked(flag: str, value: str) -> str:
    if flag in LISTS:
        require_whole_list(flag, value)
    option = SAVED_OPTIONS[flag]
    typed = option.read(value)
    if flag in FOR_NODE and option.name in {field.name for field in fields(NodeConfig)}:
        with option.blamed():  # The node would refuse it only once it is saved.
            replace(NodeConfig(None, None, Address("", 0)), **{option.name: option.convert(typed)})
    return as_text(option.as_saved(typed))


def require_valid_options(saved: Mapping[str, str]) -> None:
    """Raise UsageError for a saved value that cannot be used. The file may have been edited by hand."""
    for flag in saved.keys() & SAVED_OPTIONS.keys():
        try:
            checked_options({flag: saved[flag]})
        except UsageError as error:
            remedies = f"run `dsd up` with another --{flag}", f"forget it with `dsd up --{flag}=`"
            raise UsageError(f"a saved option cannot be used: {error.cause}", *remedies) from None


def _why_no_second_node(seeds: Seeds) -> str | None:
    if seeds.anchor is None:
        return "--also needs a private swarm"
    return None if seeds.may_serve else "--also needs a node, and this invitation is only for using the swarm"


def _require_key_beyond_loopback(setup: Setup) -> None:
    host = setup.options.get("host", "localhost")
    has_key = chosen(setup, client_cli, "api-key") or chosen(setup, client_cli, "api-keys")
    if not (has_key or Address(host.strip("[]"), 0).is_loopback):
        raise UsageError(f"--host {host} can be reached from other machines", "set a key with --api-key", "DSD_API_KEY")


def chosen(setup: Setup, program: click.Group, key: str) -> str | None:
    """Return an option's value from the setup, the environment or config.toml, or None if the user has set none.

    Raises UsageError, with the value's source. A child would get the value as a flag, and blame that.
    """
    assert isinstance(program, settings.Program)
    if saved := setup.options.get(key):
        return saved.strip()
    value, source = settings.configured(program, key) or ("", "")
    try:
        return (checked_options({key: value})[key] if key in SAVED_OPTIONS else value) or None
    except UsageError as error:
        text = ErrorText.of(error).after(f"{source} cannot be used")
        raise UsageError(text.cause, *text.remedies, f"override it with `dsd up --{key}`") from None


def node_config_of(setup: Setup) -> NodeConfig:
    """Return the `chosen` options as `dsd-node start` reads them, for a node on the usual port. Raises UsageError."""
    values = {flag: value for flag in FOR_NODE if (value := chosen(setup, node_cli, flag))}
    values["listen"] = f"0.0.0.0:{DEFAULT_PORT}"
    with node_cli.commands["start"].make_context("start", as_arguments(FOR_NODE.values(), values)) as context:
        given = {option.name: context.params[option.name] for option in FOR_NODE.values()}
        return node_config(given | {"model": setup.model, "join": setup.join, "reserve_for_drafter": None})


def rolled_back(refused: Setup, previous: Setup | None) -> Setup:
    """Return `refused` with the earlier model and options. Its limits stay, and its swarm: the code may be in use by now."""
    back = replace(refused, model=previous.model if previous and previous.is_same_swarm(refused) else None)
    earlier = {flag: value for flag, value in (previous.options if previous else {}).items() if flag not in LIMIT_FLAGS}
    if previous and not _keeps_model(previous, back, is_new=False):
        earlier = for_another_model(earlier)
    limits = {flag: value for flag, value in refused.options.items() if flag in LIMIT_FLAGS}
    return replace(back, options=earlier | limits)


def unsaved_flags(given: Mapping[str, str], before: Setup | None, after: Setup | None) -> list[str]:
    """Return the options of a command line that should have changed the saved setup, but have not."""
    old, new = (setup.options if setup else {} for setup in (before, after))
    flags = []
    for flag, value in given.items():
        with suppress(UsageError):  # The command's error is about that value.
            if new.get(flag, "") == old.get(flag, "") != checked_options({flag: value})[flag]:
                flags.append(f"--{flag}")
    return flags


def _are_hosts(join: Sequence[str]) -> bool:
    seeds = Seeds.parse(join)
    return seeds.anchor is None and not any(peer for _, peer in seeds.peers)


def _joined(saved: Setup | None, join: Sequence[str]) -> Setup:
    """Return the setup for `--join`. Hosts alone are new addresses of a saved private swarm, and else of a public one.

    So a forgotten code never turns a private swarm's machine, and the apps that use it, over to strangers.
    """
    seeds = Seeds.parse(join)
    join = ["".join(text.split()) for text in rejoin_tokens(join)]  # $DSD_JOIN would be split at a pasted token's whitespace.
    if _are_hosts(join) and saved and saved.seeds.anchor:
        code = None if saved.seeds.invitation else saved.seeds.code
        return replace(saved, join=tuple(dict.fromkeys([*([code.encode()] if code else saved.join), *join])))
    if _are_hosts(join) and any(WORD.fullmatch(text) and text != "localhost" for text in join):
        private = "write --join CODE@HOST with the code that the first machine shows"
        raise UsageError("a name alone admits nobody", private, "for a public swarm, give its whole address or HOST:PORT")
    setup = Setup(tuple(join))
    if seeds.code and not seeds.invitation:
        setup = Setup((seeds.code.encode(), *(str(address) for address, _ in seeds.peers)))
    if saved and saved.is_same_swarm(setup) and (seeds.secret or (seeds.anchor and seeds.may_serve)):
        return replace(setup, model=saved.model, is_founder=saved.is_founder and bool(seeds.secret))
    return setup
