"""The options that `dsd up` saves: those of its node, from `option_table.py`, and those of its gateway and of itself."""

from collections.abc import Iterable, Mapping
from dataclasses import replace

import click

from dsd_core.speculation.acceptance.acceptance import SAFE_MODES
from dsd_launcher import option_checks as checks
from dsd_node.commands.model_options import CHAT_TEMPLATE, YARN
from dsd_node.commands.option_table import NODE_OPTIONS, Option, OptionKind

NOT_FOR_UP = ("model", "role")
"""The model is the argument of `dsd up`, and its node always serves that model's layers."""
PREFIX_CACHE_GIB = 20
"""The disk budget of cached prefixes: a few long conversations of a large model."""
OF_ONE_MODEL = frozenset({"layers", "draft-head"})
"""The options that would be wrong for another model, and so are forgotten with theirs."""

FOR_NODE = {flag: option for flag, option in NODE_OPTIONS.items() if flag not in NOT_FOR_UP} | {
    "listen": replace(  # Unlike a plain node, it listens on all addresses by default, so this option restricts it.
        NODE_OPTIONS["listen"], help="Address of the node.", shown_default="all, on port 4100 or the next free one",
        kind=OptionKind.LIMIT, type=checks.listen_address, convert=str,
    ),
    "prefix-cache-disk": replace(NODE_OPTIONS["prefix-cache-disk"], shown_default=f"{PREFIX_CACHE_GIB}; 0 in a public swarm"),
    "draft-head": replace(NODE_OPTIONS["draft-head"], type=checks.draft_head),
}  # fmt: skip
FOR_GATEWAY = (
    Option(
        "--acceptance", "RULE", "adaptive or late accept near misses in prose: lossy.",
        OptionKind.LIMIT, checks.one_of(*SAFE_MODES), shown_default="exact",
    ),
    Option(
        "--host", "HOST", "Address of the page and API; others need --api-key.",
        OptionKind.LIMIT, checks.host, shown_default="localhost",
    ),
)  # fmt: skip
SECRETS = (
    Option(
        "--trust", "NAMES", "Send prompts only to these: the founder, invited people or peer ids, as A,B.",
        OptionKind.LIMIT, checks.trusted, is_backed_up=True,
    ),
    Option(
        "--api-key", "KEY", "Key that the page and API require.", OptionKind.LIMIT, checks.key, shown_default="$DSD_API_KEY"
    ),
)  # fmt: skip
"""These options reach the gateway in its environment, since other users can read a command line."""
FOR_LAUNCHER = (
    Option(
        "--drafter", "MODEL|none", "Draft model for speculation.",
        OptionKind.LIMIT, checks.drafter, shown_default="auto, a small one that suits it", is_live=True, is_reported=True,
    ),
    Option(
        "--also", "MODEL", "A small model to keep loaded on this machine, as for autocomplete.",
        OptionKind.MODEL, checks.second_model, is_live=True,
    ),
    Option(
        "--reasoning", "EFFORT", "Default of reasoning: off, low, high, ..., or tokens.",
        OptionKind.MODEL, checks.reasoning, shown_default="the model's", is_live=True, is_reported=True,
    ),
    Option(
        "--auto-switch", "on|off", "Switch to a stored model that your app names.",
        OptionKind.LIMIT, checks.one_of("on", "off"), shown_default="on", is_live=True, is_backed_up=True, is_reported=True,
    ),
    Option(
        "--port", "PORT", "Port of the page and API.",
        OptionKind.ADDRESS, checks.port, shown_default="4180, or the next free one",
    ),
)  # fmt: skip

SAVED_OPTIONS = FOR_NODE | {option.flag: option for option in (*FOR_GATEWAY, *SECRETS, *FOR_LAUNCHER)}
LIVE_FLAGS = frozenset(flag for flag, option in SAVED_OPTIONS.items() if option.is_live)
LIMIT_FLAGS = frozenset(flag for flag, option in SAVED_OPTIONS.items() if option.kind is OptionKind.LIMIT)
REPORTED_FLAGS = frozenset(flag for flag, option in SAVED_OPTIONS.items() if option.is_reported)

UP_OPTIONS = (
    click.Option(["--model", "named_model"], hidden=True),  # Errors of the node and the gateway advise --model.
    click.Option(
        ["--join"],
        multiple=True,
        metavar="CODE[@HOST]|TOKEN|HOST",
        help="The swarm to join. On a LAN its code is enough, and a public swarm needs only a host.",
    ),
    CHAT_TEMPLATE,
    YARN,
    click.Option(["--new"], is_flag=True, help="Leave the saved swarm, and create one or --join a public one."),
    # click must not read the values, since an empty one forgets its option.
    *(replace(option, type=click.STRING).for_click(default=None) for option in SAVED_OPTIONS.values()),
    click.Option(["--no-browser"], is_flag=True, help="Do not open the page."),
    click.Option(["--service", "is_service"], is_flag=True, hidden=True),
    click.Option(["-v", "--verbose"], is_flag=True, help="Also print the logs of the node and the gateway."),
)
COMMON_UP_FLAGS = "--join --memory --context-length --reasoning --also --name --announce --no-browser --new"


def as_text(value: str | bool) -> str:
    """Return a value as setup.json holds it."""
    return value.strip() if isinstance(value, str) else "on" if value else "off"


def as_arguments(options: Iterable[Option], values: Mapping[str, str]) -> list[str]:
    """Return the command line that gives a program those of its `options` that have one of the saved `values`."""
    given = [(option, values[option.flag]) for option in options if option.flag in values]
    return [
        option.switch_flag(is_on=click.BOOL(value)) if option.is_switch else f"--{option.flag}={value}"
        for option, value in given
    ]


def backed_up(values: Mapping[str, str]) -> dict[str, str]:
    return {flag: value for flag, value in values.items() if flag in SAVED_OPTIONS and SAVED_OPTIONS[flag].is_backed_up}


def for_another_model(values: Mapping[str, str]) -> dict[str, str]:
    return {flag: value for flag, value in values.items() if flag not in OF_ONE_MODEL}
