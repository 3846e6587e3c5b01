"""Tells a model's name on the command line from a host or a join code, and makes it independent of the working directory."""

import ipaddress
from contextlib import suppress

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.pasted_codes import unwrapped
from dsd_engine.weights import toy_model
from dsd_engine.weights.hub.names import absolute_name, expand_short_name


def is_host(argument: str) -> bool:
    with suppress(ValueError):
        return bool(ipaddress.ip_address(argument))
    if _is_surely_a_model(argument) or argument.lower().endswith(".gguf"):
        return False
    with suppress(UsageError):
        return bool(Address.parse_host(argument))
    return False


def _is_surely_a_model(argument: str) -> bool:
    name = argument.partition(":")[0]
    is_known = expand_short_name(argument) != argument or name in toy_model.DIRECTORIES
    return is_known or "/" in argument or "\\" in argument or absolute_name(argument) is not None


def model_name(argument: str) -> str:
    """Return a model's name in a form that holds in any working directory."""
    bare = unwrapped(argument)
    is_secret = JoinCode.looks_like_one(bare.partition("@")[0]) or bare.startswith("dsd1")
    if is_secret and not _is_surely_a_model(argument) and not argument.lower().endswith(".gguf"):
        # As a model name, it would be sent to the hub.
        raise UsageError("that looks like a join code", "write `dsd up --join CODE`", "name a model as OWNER/NAME")
    return absolute_name(argument) or argument
