"""The options of `dsd up`, each with everything that the launcher must know about it."""

from collections.abc import Mapping
from typing import Any, Literal

from click import Option

from dsd_core.decoding.choice.acceptance import SAFE_MODES
from dsd_launcher import option_checks as checks
from dsd_node.commands.model_options import CHAT_TEMPLATE, YARN


class SavedOption(Option):
    """An option that holds for later runs too."""

    def __init__(
        self,
        flag: str,
        metavar: str,
        help: str,
        check: checks.Check,
        *,
        is_limit: bool,
        goes_to: Literal["node", "gateway", "gateway's environment", "launcher"] = "node",
        is_live: bool = False,
        is_backed_up: bool = False,
        is_reported: bool = False,
        is_switch: bool = False,
    ) -> None:
        """`goes_to` is the program that takes the same flag. Other users can read a command line, but no environment.

        One that `is_limit` can restrict what this machine gives, reveals or accepts, so a start that fails still saves it.
        A running machine applies an option that `is_live`. One that `is_backed_up` concerns the swarm or its privacy, and not
        only this machine. The doctor's report shows the value of one that `is_reported`, and of any other only the flag.
        One that `is_switch` takes no value, and is saved as "on".
        """
        switch: dict[str, Any] = {"is_flag": True, "flag_value": "on", "default": None} if is_switch else {"metavar": metavar}
        super().__init__([f"--{flag}"], help=help, **switch)
        self.flag, self.check, self.goes_to, self.is_limit = flag, check, goes_to, is_limit
        self.is_live, self.is_backed_up, self.is_reported = is_live, is_backed_up, is_reported


UP_OPTIONS = (
    Option(["--model", "named_model"], hidden=True),  # Errors of the node and the gateway advise --model.
    Option(["--join"], multiple=True, metavar="CODE[@HOST]|TOKEN", help="The swarm to join. On a LAN its code is enough."),
    CHAT_TEMPLATE,
    YARN,
    Option(["--new"], is_flag=True, help="Leave the saved swarm, and create one with a new code."),
    SavedOption(
        "memory", "GIB", "Memory for weights and KV cache, such as 8 or 8GB. [default: the free memory]",
        checks.memory, is_limit=True, is_live=True, is_reported=True,
    ),
    SavedOption(
        "device", "DEVICE", "Device to compute on: cpu, cuda:1, ...; for GGUF also all, or a list. [default: auto]",
        checks.devices, is_limit=True, is_reported=True,
    ),
    SavedOption(
        "context-length", "TOKENS", "Session length to leave KV cache for. [default: 32768 if it fits]",
        checks.tokens, is_limit=False, is_live=True, is_backed_up=True, is_reported=True,
    ),
    SavedOption(
        "expert-cache", "GIB|off", "GPU memory that caches the busiest experts in RAM. CUDA only. [default: off]",
        checks.memory_or_off, is_limit=False, is_reported=True,
    ),
    SavedOption(
        "expert-cache-cpu-share", "SHARE", "Share of that cache's misses that the CPU computes. [default: 0]",
        checks.share, is_limit=False, is_reported=True,
    ),
    SavedOption(
        "drafter", "MODEL|none", "Draft model for speculation. [default: auto, a small one that suits it]",
        checks.drafter, is_limit=True, goes_to="launcher", is_live=True, is_reported=True,
    ),
    SavedOption(
        "also", "MODEL", "A small model to keep loaded on this machine, as for autocomplete.",
        checks.second_model, is_limit=False, goes_to="launcher", is_live=True,
    ),
    SavedOption(
        "reasoning", "EFFORT", "Default of reasoning: off, low, high, ..., or tokens. [default: the model's]",
        checks.reasoning, is_limit=False, goes_to="launcher", is_live=True, is_reported=True,
    ),
    SavedOption(
        "acceptance", "RULE", "adaptive or late accept near misses in prose: lossy. [default: exact]",
        checks.one_of(*SAFE_MODES), is_limit=True, goes_to="gateway",
    ),
    SavedOption(
        "idle-unload", "MINUTES", "Free the model's memory after this long without a request.",
        checks.minutes, is_limit=True, is_live=True, is_reported=True,
    ),
    SavedOption(
        "auto-switch", "on|off", "Switch to a stored model that a request names. [default: on]",
        checks.one_of("on", "off"), is_limit=True, goes_to="launcher", is_live=True, is_backed_up=True, is_reported=True,
    ),
    SavedOption(
        "hours", "FROM-TO", "Lend this machine only at these local times, such as 22-7.",
        checks.hours, is_limit=True, is_reported=True,
    ),
    SavedOption(
        "prefix-cache-disk", "GIB", "Disk space for cached prompts; 0 for none. [default: 20]",
        checks.disk_space, is_limit=True, is_backed_up=True,
    ),
    SavedOption(
        "name", "TEXT", "This machine's name in the swarm. [default: the host name]",
        checks.any_text, is_limit=True, is_backed_up=True,
    ),
    SavedOption(
        "upload-limit", "MBITS", "Cap on the weights sent to other machines, in Mbit/s.",
        checks.megabits, is_limit=True,
    ),
    SavedOption(
        "listen", "HOST:PORT", "Address of the node. [default: all, on port 4100 or the next free one]",
        checks.listen_address, is_limit=True, goes_to="launcher", is_reported=True,
    ),
    SavedOption(
        "announce", "HOST:PORT", "Public address of the node, if the router forwards a port to it.",
        checks.public_address, is_limit=False, is_backed_up=True, is_reported=True,
    ),
    SavedOption(
        "trust", "NAMES", "Send prompts only to these: the founder, invited people or peer ids, as A,B.",
        checks.trusted, is_limit=True, goes_to="gateway's environment", is_backed_up=True,
    ),
    SavedOption(
        "host", "HOST", "Address of the page and API; others need --api-key. [default: localhost]",
        checks.host, is_limit=True, goes_to="gateway",
    ),
    SavedOption(
        "port", "PORT", "Port of the page and API. [default: 4180, or the next free one]",
        checks.port, is_limit=False, goes_to="launcher",
    ),
    SavedOption(
        "api-key", "KEY", "Key that the page and API require. [default: $DSD_API_KEY]",
        checks.key, is_limit=True, goes_to="gateway's environment",
    ),
    SavedOption(
        "deterministic", "", "The same text for a seed, but slower. Every machine needs it. GGUF on a CPU only.",
        checks.one_of("on", "off"), is_limit=False, goes_to="launcher", is_reported=True, is_switch=True,
    ),
    Option(["--no-deterministic", "deterministic"], flag_value="", default=None, help="Forget --deterministic."),
    Option(["--no-browser"], is_flag=True, help="Do not open the page."),
    Option(["--service", "is_service"], is_flag=True, hidden=True),
    Option(["-v", "--verbose"], is_flag=True, help="Also print the logs of the node and the gateway."),
)  # fmt: skip
COMMON_UP_FLAGS = "--join --memory --context-length --reasoning --also --name --announce --no-browser --new"
UP_FLAGS = frozenset({"--data-dir", *(option.opts[-1] for option in UP_OPTIONS)})
SAVED_OPTIONS = {option.flag: option for option in UP_OPTIONS if isinstance(option, SavedOption)}
LIVE_FLAGS = frozenset(flag for flag, option in SAVED_OPTIONS.items() if option.is_live)
LIMIT_FLAGS = frozenset(flag for flag, option in SAVED_OPTIONS.items() if option.is_limit)
REPORTED_FLAGS = frozenset(flag for flag, option in SAVED_OPTIONS.items() if option.is_reported)


def options_for(goes_to: str, values: Mapping[str, str]) -> dict[str, str]:
    """Return the saved `values` that go to a program. One of a later release goes to none."""
    return {flag: value for flag, value in values.items() if flag in SAVED_OPTIONS and SAVED_OPTIONS[flag].goes_to == goes_to}


def backed_up(values: Mapping[str, str]) -> dict[str, str]:
    return {flag: value for flag, value in values.items() if flag in SAVED_OPTIONS and SAVED_OPTIONS[flag].is_backed_up}
