"""Reads the data directory of `dsd up`: its saved setup, its published state, and how a client reaches its swarm.

`dsd` and `dsd-client` both find the swarm of this machine here. docs/FORMATS.md lists the files.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.access.founder import founders_invitation
from dsd_core.network.access.owner_key import owner_key
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.private_json import MAX_FILE_BYTES, read_json
from dsd_core.network.seeds import Seeds
from dsd_core.system import data_dirs
from dsd_core.system.file_lock import lock_file
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, decode, parse_json

SETUP_VERSION = 1
"""The format of setup.json."""
LOCK_FILE = "node.lock"
HOW_TO_START = "run `dsd up MODEL` on the first machine, such as `dsd up smollm2`, and `dsd up --join CODE` on the others"


@dataclass(frozen=True, slots=True)
class Setup:
    """The settings that `dsd up` saves between runs."""

    join: tuple[str, ...] = field(repr=False)
    """The swarm, as values of `--join`: its code or tokens, and any hosts."""
    model: str | None = None
    """The model that the user named here, or None to serve the swarm's. On the founder, `dsd use` changes it."""
    is_founder: bool = False
    """Whether the swarm was created here. Without a model, such a machine would wait for peers that do not exist."""
    options: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Options for the node and the gateway, by their flag without the dashes. They may include the API key."""

    @property
    def seeds(self) -> Seeds:
        return Seeds.parse(self.join)

    def is_same_swarm(self, other: "Setup") -> bool:
        return self.seeds.swarm == other.seeds.swarm

    def client_join(self, listen: Address | None) -> tuple[str, ...]:
        """Return a client's `--join`: this machine's node, which it then finds without multicast, and the swarm."""
        if listen is None or not self.seeds.may_serve:
            return self.join
        return str(_dialled(listen)), *self.join


class Phase(StrEnum):
    """The state of this machine's node."""

    STARTING = "starting"
    WAITING = "waiting"
    LOADING = "loading"
    SERVING = "serving"
    DRAINING = "draining"
    PAUSED = "paused"
    RESTARTING = "restarting"
    USING = "using"
    """There is no node, because the invitation is only for using the swarm."""


@dataclass(slots=True)
class LauncherState:
    """The published state of a launcher. It holds no secret."""

    phase: str = Phase.STARTING
    detail: str = ""
    peer_id: str | None = None
    listen: str | None = None
    """The HOST:PORT on which the node listens."""
    url: str | None = None
    """The address of the page, once the gateway listens."""
    model: str | None = None
    """The gateway's model, once it can answer."""
    pids: dict[str, int] = field(default_factory=dict)
    """The process id of each child, by its name."""
    drafter: str = ""
    """The draft model that the node has fetched, as a client's `drafter`."""
    drafter_detail: str = ""
    """Why there is none yet: the progress of its download, or a failure."""
    drafts: str = ""
    """The gateway's source of drafts and its tokens per round, for display."""
    is_needed: bool = False
    """Whether the model would stop without this machine."""
    problem: str = ""
    """The reason why the node is of no use to its swarm."""
    outage: str = ""
    """Which machine the model has stopped for, and what to do."""
    lan_urls: list[str] = field(default_factory=list)
    """The page's addresses for other devices, if it listens on all."""
    paired_port: int | None = None
    """The port on which the gateway listens for paired devices."""
    is_sole_relay: bool = False
    """Whether other machines would be cut off without this one."""
    environment: dict[str, str] = field(default_factory=dict)
    """The launcher's variables for the settings that a second `dsd up` sends to the node, whose own shell may lack them."""
    release: str = ""
    """The launcher's release of DSD."""
    second_phase: str = ""
    second_detail: str = ""
    """The state of the node that keeps the model of `--also` loaded. Both are "" while there is none."""
    second_price: str = ""
    """The second model's cost to the first one on this machine."""
    pause: str = ""
    """The `Reason` why the node is pausing or paused."""

    def describe_page(self) -> str:
        return f"{self.url}, and from other devices {' or '.join(self.lan_urls)}" if self.lan_urls else self.url or ""

    def describe(self) -> str:
        return f"{self.phase}: {self.detail}" if self.detail else self.phase


class HomeFiles:
    """The files of one machine's launcher, for reading."""

    def __init__(self, directory: Path | None = None) -> None:
        self.directory = (directory or data_dirs.default("home")).absolute()
        self.node_dir = self.directory / "node"
        self.client_dir = self.directory / "client"
        self.relay_dir = self.directory / "relay"
        self.setup_file = self.directory / "setup.json"
        self.state_file = self.directory / "state.json"

    def read_setup(self) -> Setup | None:
        """Return the saved setup, or None before the first `dsd up`. Raises UsageError if it is damaged."""
        content = private_file.read(self.setup_file, MAX_FILE_BYTES)
        if content is None:
            return None
        try:
            return _parse_setup(decode(content))
        except NotText as error:
            raise UsageError(f"{self.setup_file} cannot be read: {error}", SAVE_AS_UTF_8) from None
        except ValueError as error:
            raise UsageError(
                f"{self.setup_file} is damaged: {error}", f"repair it, or move it away and {HOW_TO_START}"
            ) from None

    def require_setup(self) -> Setup:
        setup = self.read_setup()
        if setup is None and self.relay_dir.exists():
            raise UsageError("this machine only runs `dsd relay`", "run this command on a member's machine")
        if setup is None:
            raise UsageError("this machine is in no swarm yet", HOW_TO_START)
        return setup

    def read_state(self) -> LauncherState:
        """Return the last published state, which is stale unless `is_running`."""
        return read_json(self.state_file, LauncherState) or LauncherState()

    def is_running(self) -> bool:
        """Return whether a launcher holds this directory's lock."""
        with suppress(OSError), (self.directory / LOCK_FILE).open("r+b") as file:
            try:
                lock_file(file.fileno())
            except (BlockingIOError, PermissionError):
                return True
        return False

    def owner_key(self) -> str:
        """Return this machine's owner's key. Raises StorageFull or UsageError."""
        return owner_key(self.node_dir, self.require_setup().seeds.secret)

    def client_options(self) -> dict[str, Any]:
        """Return the `join`, `data_dir`, `model` and any `trust` with which a client reaches the swarm. Raises UsageError."""
        setup, state = self.require_setup(), self.read_state()
        own_node = Address.parse(state.listen) if self.is_running() and state.listen else None
        trust = {"trust": (setup.options["trust"],)} if "trust" in setup.options else {}
        return {"join": self.client_join(setup, own_node), "data_dir": self.client_dir, "model": setup.model, **trust}

    def client_join(self, setup: Setup, listen: Address | None) -> tuple[str, ...]:
        """Return `Setup.client_join`, and on the founder its own invitation, which outlasts the shared code."""
        seeds = setup.seeds
        own = None if seeds.invitation else founders_invitation(self.node_dir, seeds.secret)
        return (*setup.client_join(listen), *([JoinToken((), seeds.swarm, seeds.secret, own).encode()] if own else ()))


def _dialled(listen: Address) -> Address:
    return Address("127.0.0.1", listen.port) if listen.is_unspecified else listen


def _migrated(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the content of any release's setup.json as this one writes it. 0.3.0 stored no version."""
    migrated = {"version": 1} | stored
    options = stored.get("options")
    if isinstance(options, dict) and options.get("drafter") == "off":  # as up to 0.8.0
        migrated["options"] = options | {"drafter": "none"}
    return migrated


def _parse_setup(text: str) -> Setup:
    """Raise ValueError with the key and the reason. No value is quoted, since it may be a secret."""
    stored = parse_json(text)
    if not isinstance(stored, dict):
        raise ValueError("it must be a JSON object")
    stored = _migrated(stored)
    version = stored["version"]
    if type(version) is int and version > SETUP_VERSION:
        raise UsageError(f"this machine's setup has format {version}, from a later release", "update DSD")
    join, options = stored.get("join"), stored.get("options")
    rules = [
        ("version", version == SETUP_VERSION, "a whole number above 0"),
        ("join", isinstance(join, list) and join and all(isinstance(text, str) for text in join), "a list of strings"),
        ("model", isinstance(stored.get("model", 0), str | None), "a string or null"),
        ("is_founder", isinstance(stored.get("is_founder"), bool), "true or false"),
        ("options", isinstance(options, dict), "an object"),
    ]
    for flag, value in options.items() if isinstance(options, dict) else ():
        rules.append((f"options.{flag[:40]}", isinstance(value, str), "a string, in double quotes"))
    for key, holds, wanted in rules:
        if not holds:
            raise ValueError(f"{key!r} must be {wanted}")
    setup = Setup(tuple(stored["join"]), stored["model"], stored["is_founder"], stored["options"])
    try:
        _ = setup.seeds
    except UsageError as error:
        raise ValueError(f"in 'join', {error.cause}") from None
    return setup
