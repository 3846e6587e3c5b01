"""How the arguments of `dsd up` change a machine's saved setup."""

import ipaddress
import math
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import click

from dsd_client.peers.exclusions import parse_trusted
from dsd_core import embedded
from dsd_core.address import Address
from dsd_core.cli import settings
from dsd_core.cli.option_types import require_whole_list
from dsd_core.decoding.choice.acceptance import SAFE_MODES
from dsd_core.errors import UsageError
from dsd_core.fetched_drafter import needs_fetching
from dsd_core.home_files import HOW_TO_START, Setup
from dsd_core.hub.names import expand_short_name
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.pasted_codes import unwrapped
from dsd_core.network.seeds import Seeds
from dsd_core.sizes import parse_gib
from dsd_node.limits.hours import Hours


def updated(
    saved: Setup | None,
    argument: str | None,
    join: Sequence[str],
    options: Mapping[str, str],
    *,
    new: bool,
    new_code: Callable[[], JoinCode] = JoinCode.generate,
    is_restored: bool = False,
) -> Setup:
    """Return the setup that `dsd up` runs, given the saved one and the command line. Raises UsageError.

    `argument` is a model, or else a host if it follows a join code. An empty value, also of `argument`, removes the saved
    one. `new_code` creates a swarm. A founder that `is_restored` needs no model, since it resumes its latest order.
    """
    if new and join:
        raise UsageError("--new creates a swarm, and --join enters one", "leave out one of them")
    if argument and argument.startswith(","):
        raise UsageError("no model begins with a comma", "write an option's list without spaces, as in --trust A,B")
    model = None
    if argument and join and _is_host(argument):
        join = [*join, argument]
    elif argument:
        model = model_name(argument)

    if join:
        setup = _joined(saved, join)
    elif saved is None or new:
        setup = Setup((), saved.model if saved else None, is_founder=True)
    else:
        setup = saved
    if options.get("auto-switch") and not setup.is_founder:
        raise UsageError("only the machine that created this swarm switches its model", "pass --auto-switch there")
    merged = {**(saved.options if saved else {}), **checked_options(options)}
    model = None if argument == "" else model or setup.model
    setup = replace(setup, model=model, options={flag: value for flag, value in merged.items() if value})
    if setup.is_founder and setup.model is None and not (is_restored and setup.join):
        raise UsageError("no model is chosen yet", HOW_TO_START)
    return setup if setup.join else replace(setup, join=(new_code().encode(),))


def checked_options(given: Mapping[str, str]) -> dict[str, str]:
    """Return options from the command line in the form in which they are saved. Raises UsageError."""
    options = dict(given)
    for flag in ("trust", "device", "hours"):
        require_whole_list(flag, options.get(flag, ""))
    if memory := options.get("memory"):
        gib = parse_gib(memory)
        if gib is None:
            raise UsageError(f"--memory is {memory[:40]!r}", "write a size such as 8, 8GB or 512MB")
        options["memory"] = f"{gib:.12g}"
    if (length := options.get("context-length")) and not (length.isdecimal() and 0 < len(length.lstrip("0")) < 10):
        raise UsageError(f"--context-length is {length[:40]!r}", "write a number of tokens, such as 32768")
    if (disk := options.get("prefix-cache-disk")) and (gib := parse_gib(disk)):
        options["prefix-cache-disk"] = f"{gib:.12g}"
    elif disk:
        parse_number("prefix-cache-disk", disk)
    if minutes := options.get("idle-unload"):
        options["idle-unload"] = minutes if parse_number("idle-unload", minutes) else ""  # 0 means never.
    if options.get("auto-switch", "") not in ("", "on", "off"):
        raise UsageError(f"--auto-switch is {options['auto-switch'][:40]!r}", "write on or off")
    if options.get("acceptance", "") not in ("", *SAFE_MODES):
        raise UsageError(f"--acceptance is {options['acceptance'][:40]!r}", "write exact, adaptive or late")
    if trust := options.get("trust"):
        options["trust"] = ",".join(sorted(parse_trusted(trust, has_names=True) or ()))
    if hours := options.get("hours"):
        Hours.parse(hours)
    drafter = options.get("drafter", "")
    if drafter.startswith("recall:"):
        options["drafter"] = f"recall:{Path(drafter.removeprefix('recall:')).expanduser().absolute()}"
    elif drafter not in ("", "auto") and needs_fetching(drafter):
        options["drafter"] = model_name(drafter)
    return options


def parse_number(flag: str, text: str) -> float:
    with suppress(ValueError):
        if 0 <= float(text) < math.inf:
            return float(text)
    raise UsageError(f"--{flag} is {text[:40]!r}", "write a number, such as 10")


def chosen(setup: Setup, program: click.Group, key: str) -> str | None:
    """Return an option's value from the setup, the environment or config.toml, or None if the user has set none."""
    assert isinstance(program, settings.Program)
    value = setup.options.get(key) or os.environ.get(settings.variable(program.options[key]))
    value = value or settings.read(settings.config_file(), program).get(key)
    return None if value is None else str(value).strip()


def rolled_back(refused: Setup, previous: Setup | None) -> Setup:
    """Return `refused` without the model and options that could not start. Its swarm stays: the code may be in use by now."""
    model = previous.model if previous and previous.is_same_swarm(refused) else None
    return replace(refused, model=model, options=previous.options if previous else {})


def _joined(saved: Setup | None, join: Sequence[str]) -> Setup:
    """Return the setup for `--join`. Hosts without a code or token are new addresses of the saved swarm."""
    seeds = Seeds.parse(join)
    if seeds.anchor is None and not any(peer for _, peer in seeds.peers):
        if saved is None:
            private = "write --join CODE@HOST with the code that the first machine shows"
            public = f"volunteer in a public swarm with `dsd-node start --join {seeds.peers[0][0]}`"
            raise UsageError("a host alone admits nobody", private, public)
        code = None if saved.seeds.invitation else saved.seeds.code
        return replace(saved, join=tuple(dict.fromkeys([*([code.encode()] if code else saved.join), *map(_compact, join)])))
    setup = Setup(tuple(map(_compact, join)))
    if seeds.code and not seeds.invitation:
        setup = Setup((seeds.code.encode(), *(str(address) for address, _ in seeds.peers)))
    if saved and saved.is_same_swarm(setup) and seeds.secret:
        return replace(setup, model=saved.model, is_founder=saved.is_founder)
    return setup


def _compact(text: str) -> str:
    """Remove the whitespace of a pasted token, at which $DSD_JOIN would be split."""
    return "".join(unwrapped(text).split())


def _is_host(argument: str) -> bool:
    with suppress(ValueError):
        return bool(ipaddress.ip_address(argument))
    if _is_surely_a_model(argument) or argument.lower().endswith(".gguf"):
        return False
    with suppress(UsageError):
        return bool(Address.parse_host(argument))
    return False


def _is_surely_a_model(argument: str) -> bool:
    name = argument.partition(":")[0]
    is_known = expand_short_name(argument) != argument or name in embedded.DIRECTORIES
    return is_known or "/" in argument or "\\" in argument or _local_model(argument) is not None


def model_name(argument: str) -> str:
    """Return a model's name in a form that holds in any working directory."""
    bare = unwrapped(argument)
    is_secret = JoinCode.looks_like_one(bare.partition("@")[0]) or bare.startswith("dsd1")
    if is_secret and not _is_surely_a_model(argument) and not argument.lower().endswith(".gguf"):
        # As a model name, it would be sent to the hub.
        raise UsageError("that looks like a join code", "write `dsd up --join CODE`", "name a model as OWNER/NAME")
    return _local_model(argument) or argument


def _local_model(argument: str) -> str | None:
    """Return the absolute form of PATH or PATH:QUANTISATION, or None if there is no such path."""
    directory, colon, quantisation = argument.rpartition(":")
    for text, suffix in ((argument, ""), (directory, colon + quantisation)):
        with suppress(OSError, RuntimeError, ValueError):  # It is too long for a path, or names an unknown user's home.
            if text and (path := Path(text).expanduser()).exists():
                return str(path.absolute()) + suffix
    return None
