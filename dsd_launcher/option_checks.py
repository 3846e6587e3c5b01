"""The types of the options that only `dsd up` has. Each returns a value as it is saved, or raises UsageError.

`dsd --help` imports this module, so each function imports what only it needs.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import ErrorText, UsageError, without_codes
from dsd_engine.weights.hub.names import absolute_name


def _invalid(value: str, remedy: str) -> UsageError:
    return UsageError(repr(without_codes(value)[:40]), remedy)


def one_of(*choices: str) -> Callable[[str], str]:
    def check(value: str) -> str:
        if value not in choices:
            raise _invalid(value, f"write {', '.join(choices[:-1])} or {choices[-1]}")
        return value

    return check


def reasoning(value: str) -> str:
    from dsd_client.chat.reasoning_setting import parse_setting

    try:
        return parse_setting(value)
    except UsageError as error:
        raise _invalid(value, *ErrorText.of(error).remedies) from None


def draft_head(value: str) -> str:
    from dsd_launcher.model_names import model_name

    return value if value in ("auto", "off") else model_name(value)


def drafter(value: str) -> str:
    """Whether a model or a draft cache can be opened is checked in a process of its own."""
    from dsd_core.local_state.fetched_drafter import WITHOUT_MODEL, needs_fetching
    from dsd_launcher.model_names import model_name

    if value == "off":  # as for --draft-head, --auto-switch and --yarn
        return "none"
    if value == "auto" or value in WITHOUT_MODEL:
        return value
    if needs_fetching(value):
        return model_name(value)
    if not value.startswith("recall:"):
        raise _invalid(value, f"write {value.partition(':')[0]} alone")
    with suppress(OSError, RuntimeError, ValueError):  # It is too long for a path, or names an unknown user's home.
        if (path := Path(value.removeprefix("recall:")).expanduser().absolute()).is_file():
            return f"recall:{path}"
    raise _invalid(value, "name a file that `dsd remember` has written")


def second_model(value: str) -> str:
    """`off` and `none` forget the option. Whether the model exists and fits is checked in a process of its own."""
    from dsd_launcher.model_names import model_name

    if "," in value and absolute_name(value) is None:
        raise _invalid(value, "name one model")
    return "" if value in ("off", "none") else model_name(value)


def trusted(value: str) -> str:
    from dsd_client.swarm.peers.exclusions import parse_trusted

    return ",".join(sorted(parse_trusted(value, has_names=True) or ()))


def listen_address(value: str) -> str:
    """The gateway and the invitation need to know the port, so it cannot be 0."""
    with suppress(UsageError):
        if Address.parse_host(value).port:
            return value
    raise _invalid(value, "write HOST:PORT with a port above 0, such as 0.0.0.0:4100")


def host(value: str) -> str:
    with suppress(UsageError):
        if Address.parse_host(value.partition("%")[0]).host.count(":") == value.count(":"):  # An IPv6 zone may follow.
            return value
    raise _invalid(value, "write an address of this machine without a port, such as 0.0.0.0")


def port(value: str) -> str:
    if not (value.isdecimal() and len(value) < 10 and int(value) <= 65535):
        raise _invalid(value, "write a number up to 65535")
    return value


def key(value: str) -> str:
    if not value.isascii():
        raise UsageError("it has a character that is not ASCII", "choose another key")
    return value
