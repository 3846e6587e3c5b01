"""The options that describe a node, each declared once. `dsd-node start` and `dsd up` both take them from here.

`--help` imports this module, so it must import quickly.
"""

import operator
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from typing import Any

import click

from dsd_core.address import Address
from dsd_core.cli.option_types import MEMORY, MEMORY_OR_OFF, MODEL_NAME, MODEL_NAMES, MemoryOrOff, Number, TokenCount
from dsd_core.errors import DsdError, ErrorText, UsageError
from dsd_core.membership.record import Role
from dsd_core.sizes import GIB
from dsd_engine.model.memory_options import AUTO_KV_TYPE, KV_CACHE_BITS
from dsd_engine.weights.hub.names import absolute_name, expand_short_name, strip_hub_url
from dsd_node.limits.hours import Hours
from dsd_node.relay.limits import parse_nodes
from dsd_node.sizing import SESSIONS

MAX_DISK_GIB = 1 << 20
MAX_CONTEXT_TOKENS = 10**9
"""No model has a longer context, and a peer record has 32 bits for it."""


class OptionKind(Enum):
    """An option's subject decides how long it stays saved."""

    LIMIT = auto()
    """The option bounds what the machine gives, reveals or accepts. It holds in any swarm, and even a failed start saves it."""
    ADDRESS = auto()
    MODEL = auto()
    """The model, and how it runs."""
    OTHER = auto()
    """Leaving it out lifts no restriction, so `dsd-node start` does not save it."""


@dataclass(frozen=True, slots=True)
class Option:
    flags: str
    """The flags for click, separated by spaces. A switch is followed by its opposite, as in --cpu-moe/--no-cpu-moe."""
    metavar: str
    help: str
    kind: OptionKind
    type: Callable[[Any], Any] = click.STRING
    """Reads a value as it is typed. `config show` prints the result, so that is a text, a number or a boolean."""
    convert: Callable[[Any], Any] = lambda value: value
    """Turns that result into the node's own type and unit. Raises DsdError."""
    _: KW_ONLY
    field: str = ""
    """The parameter of `dsd-node start`, if it is not named after the flag."""
    default: Any = None
    shown_default: str = ""
    is_live: bool = False
    """Whether a second `dsd up` applies it to the running machine."""
    is_backed_up: bool = False
    """Whether it concerns the swarm or its privacy, and not only this machine."""
    is_reported: bool = False
    """Whether the doctor's report may show its value."""

    @property
    def flag(self) -> str:
        """The first flag without its dashes, which is its key in every file."""
        return self.flags.split()[0].partition("/")[0].removeprefix("--")

    @property
    def name(self) -> str:
        return self.field or self.flag.replace("-", "_")

    @property
    def is_switch(self) -> bool:
        return "/" in self.flags

    def for_click(self, **changes: Any) -> click.Option:
        """Return a parameter for one command. `changes` are arguments of `click.Option`."""
        shown = self.shown_default or ("" if self.is_switch or self.default is None else self.default)
        help_text = f"{self.help} [default: {shown}]" if shown != "" else self.help
        typed = {} if self.is_switch else {"type": self.type, "metavar": self.metavar}
        arguments: dict[str, Any] = {"help": help_text, "default": self.default, **typed, **changes}
        return click.Option([*self.flags.split(), self.name], **arguments)

    def read(self, value: object) -> Any:
        """Return what `type` makes of a value that `convert` accepts too. Raises UsageError."""
        with self.blamed():
            typed = click.BOOL(value) if self.is_switch else self.type(value)
            self.convert(typed)
        return typed

    @contextmanager
    def blamed(self) -> Iterator[None]:
        """Turn the block's error into a UsageError that begins with the flag."""
        try:
            yield
        except (click.BadParameter, DsdError) as error:
            text = ErrorText.of(error)
            text = text if text.startswith(f"--{self.flag} ") else text.after(f"--{self.flag} is invalid")
            raise UsageError(text.cause.rstrip("."), *text.remedies) from None

    def as_saved(self, typed: object) -> str | bool:
        """Return a value in a form that also holds in another working directory."""
        if self.flag in ("model", "draft-head") and typed not in ("auto", "off"):
            return absolute_name(str(typed)) or str(typed)
        return typed if isinstance(typed, bool) else f"{typed:.12g}" if isinstance(typed, float) else str(typed)

    def switch_flag(self, *, is_on: bool) -> str:
        return self.flags.split("/")[0 if is_on else 1]


def _bytes(gib: float) -> int:
    return int(gib * GIB)


def _address_or_none(text: str) -> Address | None:
    return Address.parse(text) if text else None


def _layers(text: str) -> str | None:
    from dsd_node.node_config import parse_layers

    if text == "auto":
        return None
    parse_layers(text)
    return text


_TABLE = (
    Option(
        "--model", MODEL_NAME, MODEL_NAMES, OptionKind.MODEL,
        shown_default="the swarm's model, or else the embedded one; for --role drafter, a draft model for that",
    ),
    Option(
        "--role", "target|drafter", "Serve layers of the target model, or run a draft model for clients.",
        OptionKind.MODEL, click.Choice(["target", "drafter"]), Role, default="target",
    ),
    Option(
        "--layers", "A:B|auto", "Layers to serve, from A up to but excluding B. A:B follows no switch of the model.",
        OptionKind.MODEL, convert=_layers, shown_default="auto", is_reported=True,
    ),
    Option(
        "--draft-head", "NAME|auto|off", "MTP, EAGLE-3, DFlash or DSpark head in GGUF for the last stage.",
        OptionKind.MODEL, default="auto", shown_default="auto, the model's own if it has one", is_reported=True,
    ),
    Option(
        "--recommend-drafter", "ID|none", "The hub model that clients' --drafter auto should use.",
        OptionKind.OTHER, convert=lambda name: name and expand_short_name(strip_hub_url(name)),
        shown_default="what the swarm recommends", is_reported=True,
    ),
    Option(
        "--memory", "GIB", "Memory for weights and KV cache, such as 8 or 8GB.",
        OptionKind.LIMIT, MEMORY, _bytes, shown_default="the free memory", is_live=True, is_reported=True,
    ),
    Option(
        "--device", "DEVICE",
        "Device to compute on: cpu, cuda, cuda:1, ... For GGUF also a list such as cuda:1,cpu, and auto fills all GPUs, "
        "then RAM. A safetensors model runs on one device, by default the first CUDA GPU or a Mac's mps.",
        OptionKind.LIMIT, default="auto", is_reported=True,
    ),
    Option(
        "--context-length", "TOKENS", "The context to plan for. A shorter one can be faster. Spare memory still lengthens it.",
        OptionKind.MODEL, TokenCount(1), lambda tokens: min(tokens, MAX_CONTEXT_TOKENS),
        shown_default="32768, even if weights then spill", is_live=True, is_backed_up=True, is_reported=True,
    ),
    Option(
        "--sessions", "N", "Number of sessions of --context-length to leave KV cache for.",
        OptionKind.MODEL, click.IntRange(1, 128),
        default=SESSIONS, shown_default=f"{SESSIONS}, or one if that fits more layers", is_reported=True,
    ),
    Option(
        "--kv-cache-type", "|".join([AUTO_KV_TYPE, *KV_CACHE_BITS]),
        "q8_0 nearly halves the KV cache. auto chooses it on a GPU of a private swarm, if the context needs it. GGUF only.",
        OptionKind.MODEL, click.Choice([AUTO_KV_TYPE, *KV_CACHE_BITS], case_sensitive=False), default=AUTO_KV_TYPE,
        is_reported=True,
    ),
    Option(
        "--swa-full/--no-swa-full", "", "Keep all tokens in sliding-window layers, for more prefix cache hits.",
        OptionKind.MODEL, default=False, is_reported=True,
    ),
    Option(
        "--cpu-moe/--no-cpu-moe", "", "Keep a mixture's experts in host memory, not on the GPU. GGUF only.",
        OptionKind.MODEL, default=False, is_reported=True,
    ),
    Option(
        "--expert-cache", "GIB|off",
        "GPU memory that caches the busiest experts of a mixture that spills. It takes as much more RAM. CUDA only.",
        OptionKind.MODEL, MEMORY_OR_OFF, _bytes, shown_default="off", is_reported=True,
    ),
    Option(
        "--expert-cache-cpu-share", "SHARE", "Share of that cache's misses that the CPU computes. The others are uploaded.",
        OptionKind.MODEL, Number(0, 1), default=0, is_reported=True,
    ),
    Option(
        "--dtype", "auto|fp32|bf16|fp16", "Compute precision. PyTorch backend only.",
        OptionKind.MODEL, click.Choice(["auto", "fp32", "bf16", "fp16"]), default="auto", is_reported=True,
    ),
    Option(
        "--deterministic/--no-deterministic", "",
        "The same text for a seed in every mode and batch, but slower. Every machine needs it. GGUF on a CPU only.",
        OptionKind.MODEL, default=False, is_reported=True,
    ),
    Option(
        "--idle-unload", "MINUTES", "Free the model's memory after this long without a request; the next one reloads it.",
        OptionKind.LIMIT, Number(0), lambda minutes: 60 * minutes or None,
        field="idle_unload_seconds", shown_default="0, never", is_live=True, is_reported=True,
    ),
    Option(
        "--hours", "FROM-TO", "Serve only at these local times, such as 22-7 or 9-12,14:30-18.",
        OptionKind.LIMIT, convert=lambda text: Hours.parse(text) if text else None, is_reported=True,
    ),
    Option(
        "--serve-on-battery/--no-serve-on-battery", "", "Serve a public swarm on battery too, instead of pausing.",
        OptionKind.LIMIT, default=False, is_reported=True,
    ),
    Option(
        "--traffic-limit", "GIB|off", "Pause for the rest of the month after sending and receiving this much.",
        OptionKind.LIMIT, MemoryOrOff(MAX_DISK_GIB), _bytes, field="traffic_limit_bytes", default=0, shown_default="off",
        is_reported=True,
    ),
    Option(
        "--keep --prefix-cache-minutes", "MINUTES",
        "Prefix cache lifetime; 0 disables it. Cached prefixes are evicted earlier if sessions need the memory.",
        OptionKind.LIMIT, Number(0, 30), lambda minutes: 60 * minutes, field="keep_seconds", default=30, is_backed_up=True,
    ),
    Option(
        "--prefix-cache-disk", "GIB", "Disk space for cached prompts, which then outlast a restart; 0 for none.",
        OptionKind.LIMIT, MemoryOrOff(MAX_DISK_GIB), _bytes, field="prefix_cache_disk_bytes", default=0, is_backed_up=True,
    ),
    Option(
        "--peer-share", "SHARE", "Quota of one peer, as a fraction of the node's KV cache, sessions and concurrent RPCs.",
        OptionKind.LIMIT, Number(0, 1, min_open=True), default=0.25, is_reported=True,
    ),
    Option(
        "--name", "TEXT", "Name that peers see for this machine.",
        OptionKind.LIMIT, shown_default="the host name, if private", is_backed_up=True,
    ),
    Option(
        "--share-weights/--no-share-weights", "", "Let peers download the model from this node, if its licence allows that.",
        OptionKind.LIMIT, shown_default="in a private swarm", is_reported=True,
    ),
    Option(
        "--follow/--no-follow", "", "Without --model, load the models that a public swarm's host chooses.",
        OptionKind.LIMIT, shown_default="on for new volunteers", is_reported=True,
    ),
    Option(
        "--upload-limit", "MBITS", "Cap on the weights sent to peers, in Mbit/s.",
        OptionKind.LIMIT, click.FLOAT, field="upload_megabits",
    ),
    Option(
        "--listen", "HOST:PORT",
        "Address to listen on. Use 0.0.0.0:PORT to accept other machines, or port 0 for any free port.",
        OptionKind.ADDRESS, convert=Address.parse,
        shown_default="0.0.0.0:4100 if --join has a code or names another machine, or else 127.0.0.1:4100", is_reported=True,
    ),
    Option(
        "--announce", "HOST:PORT", "Address to advertise to peers, as when the router forwards a port to this machine.",
        OptionKind.ADDRESS, convert=_address_or_none, shown_default="the --listen address", is_backed_up=True, is_reported=True,
    ),
    Option(
        "--no-port-mapping/--port-mapping", "", "Never ask the router to open a port by UPnP.",
        OptionKind.LIMIT, convert=operator.not_, field="port_mapping", default=False, is_reported=True,
    ),
    Option(
        "--no-lan/--lan", "", "Disable mDNS, by which a private swarm meets on a LAN.",
        OptionKind.LIMIT, convert=operator.not_, field="lan", default=False, is_reported=True,
    ),
    Option(
        "--activations", "auto|fp32|bf16|int8|rot8|rot6|rot5|rot4",
        "Format of hidden states between stages. auto compresses on slow links; fp32 never.",
        OptionKind.LIMIT, click.Choice(["auto", "fp32", "bf16", "int8", "rot8", "rot6", "rot5", "rot4"]),
        lambda name: "rot8" if name == "int8" else name, shown_default="the swarm's, or auto", is_reported=True,
    ),
    Option(
        "--relay", "N|off", "Relay for up to N nodes.",
        OptionKind.LIMIT, convert=parse_nodes, field="relay_nodes", shown_default="16; off on loopback", is_reported=True,
    ),
    Option(
        "--relay-bandwidth", "MBITS", "Cap on the traffic relayed for other nodes, in Mbit/s.",
        OptionKind.LIMIT, Number(0, min_open=True), default=20, is_reported=True,
    ),
    Option(
        "--relay-port", "PORT", "Port for relayed connections.",
        OptionKind.ADDRESS, click.IntRange(0, 65535), shown_default="the --listen port + 1000, or else any free port",
        is_reported=True,
    ),
    Option(
        "--metrics", "HOST:PORT", "Serve the node's Prometheus metrics over plain HTTP.",
        OptionKind.OTHER, convert=_address_or_none, shown_default="off",
    ),
)  # fmt: skip
NODE_OPTIONS = {option.flag: option for option in _TABLE}
"""The options by flag. An option sets the field of `NodeConfig` that has its `name`, or else is placed by `node_config`."""


def flags_of(*kinds: OptionKind) -> tuple[str, ...]:
    return tuple(flag for flag, option in NODE_OPTIONS.items() if option.kind in kinds)
