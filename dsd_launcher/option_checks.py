"""Checks the values of `dsd up`'s options, and returns them in the form in which they are saved. All raise UsageError.

`dsd --help` imports this module, so each function imports what only it needs.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dsd_core.address import Address
from dsd_core.cli.option_types import OFF_SIZES, require_whole_list
from dsd_core.errors import ErrorText, UsageError, without_codes
from dsd_core.sizes import parse_gib
from dsd_core.token_counts import HOW_TO_WRITE, parse_tokens

Check = Callable[[str, str], str]
"""Takes a flag without its dashes, and a value that is not empty."""
MAX_DISK_GIB = 1 << 20
MAX_TOKENS = 10**9


def _invalid(flag: str, value: str, remedy: str) -> UsageError:
    return UsageError(f"--{flag} is {without_codes(value)[:40]!r}", remedy)


def parse_number(flag: str, value: str, least: float = 0.0, most: float = math.inf) -> float:
    with suppress(ValueError):
        if least <= (number := float(value)) < most:
            return number
    raise _invalid(flag, value, f"write a number of at least {least:g}" if least else "write a number, such as 10")


def one_of(*choices: str) -> Check:
    def check(flag: str, value: str) -> str:
        if value not in choices:
            raise _invalid(flag, value, f"write {', '.join(choices[:-1])} or {choices[-1]}")
        return value

    return check


def reasoning(flag: str, value: str) -> str:
    from dsd_client.chat.reasoning_setting import parse_setting

    try:
        return parse_setting(value)
    except UsageError as error:
        raise _invalid(flag, value, *ErrorText.of(error).remedies) from None


def any_text(flag: str, value: str) -> str:
    return value


def memory(flag: str, value: str) -> str:
    if (gib := parse_gib(value)) is None:
        raise _invalid(flag, value, "write a size such as 8, 8GB or 512MB")
    return f"{gib:.12g}"


def memory_or_off(flag: str, value: str) -> str:
    """`off` is saved as 0, so that it overrides config.toml."""
    return "0" if value.strip().lower() in OFF_SIZES else memory(flag, value)


def share(flag: str, value: str) -> str:
    with suppress(ValueError):
        if 0 <= (number := float(value)) <= 1:
            return f"{number:g}"
    raise _invalid(flag, value, "write a number from 0 to 1, such as 0.95")


def disk_space(flag: str, value: str) -> str:
    return f"{parse_number(flag, str(parse_gib(value) or value), most=MAX_DISK_GIB):.12g}"


def devices(flag: str, value: str) -> str:
    """Whether this machine has them takes a backend to tell, so `dsd up` checks that in a process of its own."""
    require_whole_list(flag, value)
    return value


def tokens(flag: str, value: str) -> str:
    """It is saved in plain digits."""
    if not 0 < (count := parse_tokens(value) or 0) < MAX_TOKENS:
        raise _invalid(flag, value, HOW_TO_WRITE)
    return str(count)


def minutes(flag: str, value: str) -> str:
    """0 means never, and so forgets the option."""
    return value if parse_number(flag, value) else ""


def megabits(flag: str, value: str) -> str:
    from dsd_node.node_config import MIN_UPLOAD_MEGABITS

    parse_number(flag, value, least=MIN_UPLOAD_MEGABITS)
    return value


def hours(flag: str, value: str) -> str:
    from dsd_node.limits.hours import Hours

    require_whole_list(flag, value)
    Hours.parse(value)
    return value


def drafter(flag: str, value: str) -> str:
    """Whether a model or a draft cache can be opened is checked in a process of its own."""
    from dsd_core.fetched_drafter import WITHOUT_MODEL, needs_fetching
    from dsd_launcher.model_names import model_name

    if value == "off":  # as for --draft-head, --auto-switch and --yarn
        return "none"
    if value == "auto" or value in WITHOUT_MODEL:
        return value
    if needs_fetching(value):
        return model_name(value)
    if not value.startswith("recall:"):
        raise _invalid(flag, value, f"write {value.partition(':')[0]} alone")
    with suppress(OSError, RuntimeError, ValueError):  # It is too long for a path, or names an unknown user's home.
        if (path := Path(value.removeprefix("recall:")).expanduser().absolute()).is_file():
            return f"recall:{path}"
    raise _invalid(flag, value, "name a file that `dsd remember` has written")


def second_model(flag: str, value: str) -> str:
    """`off` and `none` forget the option. Whether the model exists and fits is checked in a process of its own."""
    from dsd_core.hub.names import absolute_name
    from dsd_launcher.model_names import model_name

    if "," in value and absolute_name(value) is None:
        raise _invalid(flag, value, "name one model")
    return "" if value in ("off", "none") else model_name(value)


def trusted(flag: str, value: str) -> str:
    from dsd_client.peers.exclusions import parse_trusted

    require_whole_list(flag, value)
    return ",".join(sorted(parse_trusted(value, has_names=True) or ()))


def listen_address(flag: str, value: str) -> str:
    with suppress(UsageError):
        if Address.parse_host(value).port:
            return value
    raise _invalid(flag, value, "write HOST:PORT with a port above 0, such as 0.0.0.0:4100")


def public_address(flag: str, value: str) -> str:
    with suppress(UsageError):
        if (address := Address.parse(value)).port and not address.is_unspecified:
            return value
    raise _invalid(flag, value, "write the HOST:PORT by which others reach this machine, such as home.example.org:4100")


def host(flag: str, value: str) -> str:
    with suppress(UsageError):
        if Address.parse_host(value.partition("%")[0]).host.count(":") == value.count(":"):  # An IPv6 zone may follow.
            return value
    raise _invalid(flag, value, "write an address of this machine without a port, such as 0.0.0.0")


def port(flag: str, value: str) -> str:
    if not (value.isdecimal() and len(value) < 10 and int(value) <= 65535):
        raise _invalid(flag, value, "write a number up to 65535")
    return value


def key(flag: str, value: str) -> str:
    if not value.isascii():
        raise UsageError(f"--{flag} has a character that is not ASCII", "choose another key")
    return value
