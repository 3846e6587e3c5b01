"""The swarm's status that needs no key. It names no prompt, caller, key, whole peer id or volunteer's address."""

from collections.abc import Sequence

from typing_extensions import TypedDict

from dsd_client.gateway.models.served_model import advertised_name
from dsd_client.gateway.monitoring.swarm_view import Load
from dsd_client.gateway.web.repository import Repository
from dsd_client.swarm.peers.diagnosis import with_join
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.address import Address
from dsd_core.membership.names import ID_CHARACTERS
from dsd_core.membership.record import PeerRecord, State
from dsd_core.network.seeds import Seeds
from dsd_core.planning.partition.shortfall import MAX_LAYERS, missing_memory
from dsd_core.release import RELEASE
from dsd_core.reporting.swarm_wait import gaps_between

MAX_LISTED_MACHINES = 64
"""Every visitor gets the whole list every few seconds."""


class PublicLoad(Load):
    """The gateway's load, and the fraction of the whole swarm's KV cache that is in use."""

    kv_cache_usage: float


class PublicNode(TypedDict):
    """A volunteer's hardware, and what it has given over all its runs. `name` and `gpu` are its own text.

    `id` is the start of its peer id, which `dsd status` prints on that machine.
    """

    id: str
    name: str | None
    state: str
    gpu: str | None
    memory_bytes: int
    served_seconds: int
    served_requests: int
    computed_tokens: int
    sent_bytes: int


class PublicMachine(PublicNode):
    """A machine that serves or loads layers of the model."""

    layers: tuple[int, int]


class PublicDrafter(PublicNode):
    """A machine that runs the draft model `model` for clients."""

    model: str


class InstallCommands(TypedDict):
    """The lines that install the swarm's release, on Linux or macOS and on Windows."""

    posix: list[str]
    windows: list[str]


class PublicStatus(TypedDict):
    """The content of status.json. `coverage` counts the machines that serve each layer.

    No machine serves or loads `missing_layers`, and one more machine would need `missing_memory_bytes` for them. `drafters`
    are listed once the model has been complete. `repository` is None unless anyone may clone it. The three commands are None
    if the swarm is offline or private, or if the gateway has joined it by loopback, a token or saved peers. They are None too
    while the node at that address `is_entry_down`. Chatting also needs a ready model, and drafting a draft model that is
    smaller. `more_machines` has the layers of the machines beyond the list, by their `id`.
    """

    model: str | None
    is_ready: bool
    is_entry_down: bool
    coverage: list[int]
    missing_layers: list[tuple[int, int]]
    missing_memory_bytes: int | None
    load: PublicLoad
    machine_count: int
    machines: list[PublicMachine]
    more_machines: dict[str, tuple[int, int]]
    drafters: list[PublicDrafter]
    release: str
    repository: str | None
    install_commands: InstallCommands
    join_command: str | None
    drafter_command: str | None
    chat_command: str | None


def published_address(join: Sequence[str]) -> Address | None:
    """Return the address at which visitors may join: one that the operator has typed, of a public swarm.

    The addresses in tokens and peer lists are those of volunteers.
    """
    seeds = Seeds.parse(join)
    typed = [address for address, peer in seeds.peers if peer is None and seeds.anchor is None]
    return next((address for address in typed if not address.is_loopback), None)


def entry_addresses(join: Sequence[str]) -> list[Address]:
    """Return where the gateway can reach the node at `published_address`: there, or behind some routers only by loopback."""
    published = published_address(join)
    on_loopback = [address for address, peer in Seeds.parse(join).peers if peer is None and address.is_loopback]
    return [*on_loopback, published] if published else []


def public_status(
    listing: SwarmListing,
    load: Load,
    address: Address | None,
    repository: Repository | None = None,
    drafters: Sequence[PeerRecord] = (),
    *,
    is_entry_down: bool = False,
    has_draft_model: bool = False,
) -> PublicStatus:
    """Describe the default model of `listing`. If it lacks layers, this may take a tenth of a second."""
    absent = {each.record.peer for each in listing.departed}
    listing = SwarmListing(tuple(each for each in listing.records if each.peer not in absent), listing.order)
    model = listing.default()
    holders = listing.holders(model) if model else []
    # One peer that misstates the model's length must not change the page.
    num_layers = min(MAX_LAYERS, sorted(each.holding.num_layers for each in holders)[len(holders) // 2]) if holders else 0
    holders = [each for each in holders if each.holding.num_layers == num_layers]
    holders.sort(key=lambda each: (each.holding.span.start, each.holding.span.stop, each.peer))
    serving = [each for each in holders if each.state is State.SERVING]
    gaps = gaps_between((each.holding.span for each in holders), num_layers)
    total = sum(each.capacity.total_positions for each in serving)
    free = sum(min(each.capacity.free_positions, each.capacity.total_positions) for each in serving)
    address = address if holders and not is_entry_down else None  # Without a machine, there is no model to adopt.
    is_ready = bool(model and SwarmListing(tuple(holders)).is_ready(model))
    return {
        "model": advertised_name(model.names[0]) if model else None,
        "is_ready": is_ready,
        "is_entry_down": is_entry_down,
        "coverage": [sum(layer in each.holding.span for each in serving) for layer in range(num_layers)],
        "missing_layers": [(gap.start, gap.stop) for gap in gaps],
        "missing_memory_bytes": missing_memory(holders, model) if model and gaps else 0,
        "load": {**load, "kv_cache_usage": round(1 - free / total, 3) if total else 0.0},
        "machine_count": len(holders),
        "machines": [_machine(each) for each in holders[:MAX_LISTED_MACHINES]],
        "more_machines": {each.peer[:ID_CHARACTERS]: _layers(each) for each in holders[MAX_LISTED_MACHINES:]},
        "drafters": [_drafter(each) for each in sorted(drafters, key=lambda each: each.peer)] if holders else [],
        "release": RELEASE,  # The listed machines speak this gateway's protocol.
        "repository": repository.url if repository else None,
        "install_commands": _install_commands(repository),
        # A node adopts the swarm's model, so no peer's text has to go into a command.
        "join_command": with_join("dsd-node start", address),
        "drafter_command": with_join("dsd-node start --role drafter", address if has_draft_model else None),
        "chat_command": with_join("dsd-client chat", address if is_ready else None),
    }


def _install_commands(repository: Repository | None) -> InstallCommands:
    """Without a repository, the commands are for a copy of the release that the visitor has got elsewhere."""
    folder, fetch = "", []
    if repository:
        folder = f"dsd-{RELEASE}/"
        fetch.append(f"git clone {repository.url} {folder}")
        if repository.commit:  # Unlike a checkout, a reset stays on the branch, which `dsd upgrade` pulls.
            fetch.append(f"git -C {folder} reset --keep {repository.commit}")
    return {
        "posix": [*fetch, f"sh {folder}install.sh"],
        "windows": [*fetch, f"powershell -ExecutionPolicy Bypass -File {folder}install.ps1"],
    }


def _machine(record: PeerRecord) -> PublicMachine:
    return {**_node(record), "layers": _layers(record)}


def _layers(record: PeerRecord) -> tuple[int, int]:
    return record.holding.span.start, record.holding.span.stop


def _drafter(record: PeerRecord) -> PublicDrafter:
    return {**_node(record), "model": advertised_name(record.holding.model)}


def _node(record: PeerRecord) -> PublicNode:
    machine = record.machine
    return {
        "id": record.peer[:ID_CHARACTERS],
        "name": None if record.swarm else machine.name or None,  # In a private swarm it is the host name by default.
        "state": "loading" if record.state is State.JOINING else record.state.value,
        "gpu": machine.gpu or None,
        "memory_bytes": machine.memory_bytes,
        "served_seconds": machine.served_seconds,
        "served_requests": machine.served_requests,
        "computed_tokens": machine.computed_tokens,
        "sent_bytes": machine.sent_bytes,
    }
