"""The table that `dsd-client status` prints. Addresses and peer ids are never truncated, since users copy them."""

from collections.abc import Iterator, Sequence

from rich.console import Console
from rich.text import Text

from dsd_client.cli.terminal.colors import strip_controls
from dsd_client.swarm.peers.peer_view import UNREACHABLE, PeerView, Survey
from dsd_core.address import Address
from dsd_core.errors import ErrorText
from dsd_core.local_state.totals import HOUR_SECONDS
from dsd_core.membership.record import PeerRecord, Reachability, State
from dsd_core.reporting.missing_machines import describe_departure
from dsd_core.reporting.swarm_wait import gaps_between
from dsd_core.sizes import format_bytes

MAX_LINKS = 3
MAX_NAMED = 8
LAYERS_WIDTH = 8
ADDRESS_WIDTH = len("255.255.255.255:65535")
"""A longer address gets a line of its own, as a long device name does in `df`."""
ROW = f"{{:<{LAYERS_WIDTH}}}{{:<{ADDRESS_WIDTH}}} {{:<11}} {{:>8}}  {{:>9}}  {{:>16}}"
HEADER = ROW.format("layers", "address", "state", "RTT", "per token", "free KV tokens")
REACHABILITY: dict[str, str] = {
    Reachability.DIRECT: "direct",
    Reachability.MAPPED: "port mapping",
    Reachability.RELAYED: "relayed",
    Reachability.UNTESTED: "reachability untested",
    Reachability.UNREACHABLE: "not reachable from outside its network",
}


def render(model: str, num_layers: int, found: Survey, drafters: Sequence[PeerRecord], width: int) -> list[Text]:
    """Return the lines of the table, each at most `width` columns wide."""
    lines = [Text(HEADER, "bold")] if found.peers else []
    for peer in found.peers:
        has_left = any(each.record.peer == peer.peer_id for each in found.departed)
        lines += _peer_lines(peer, _links(peer, found.peers), width, has_left=has_left)
    notes = [f"drafting with {each.holding.model}: {each.addresses[0]}" for each in drafters]
    for address, count in found.relays.items():
        notes.append(f"relay {address}: forwards to {_plural(count, 'node')}")
        if megabits := found.saturated_relays.get(address):
            notes.append(f"relay {address} is saturated at {megabits:g} Mbit/s; raise its --relay-bandwidth, or add a relay")
    notes += map(describe_departure, found.departed)
    if found.problem is None:
        notes += found.late_inputs
        notes += describe_weak_points(found.peers)
        notes += [found.better_split] if found.better_split else []
        notes += [f"context length: {found.context_length:,} tokens"] if found.context_length else []
        notes.append(f"all {num_layers} layers of {model} are covered")
        notes.append(f"pipeline: {' -> '.join(peer.label for peer in found.peers if peer.in_route)}")
    elif found.missing_memory_bytes:
        notes.append(f"{format_bytes(found.missing_memory_bytes)} of memory is missing; add a machine that can spare that much")
    if lines and notes:
        lines.append(Text())
    for note in notes:
        lines += _wrap(note, width)
    return lines


def render_shortfall(model: str, num_layers: int, found: Survey, width: int) -> list[Text]:
    """Return the lines that precede the table of a swarm without a pipeline: its model, what it lacks, and the remedy."""
    if found.problem is None or not found.peers:
        return []
    spans = ", ".join(f"{gap.start}:{gap.stop}" for gap in missing_layers(found, num_layers)[:MAX_NAMED])
    verdict = f"not ready: {model} lacks layers {spans} of {num_layers}" if spans else f"not ready: {model} has no pipeline"
    remedies = (Text(strip_controls(each)) for each in ErrorText.of(found.problem).remedies)  # Commands are not wrapped.
    return [*_wrap(verdict, width, style="bold red"), *remedies, Text()]


def missing_layers(found: Survey, num_layers: int) -> list[range]:
    """Return the spans that no peer serves or loads."""
    present = (peer for peer in found.peers if peer.state in (State.SERVING.value, State.JOINING.value))
    return gaps_between((range(*peer.layers) for peer in present if peer.layers), num_layers)


def _peer_lines(peer: PeerView, links: Sequence[str], width: int, *, has_left: bool) -> Iterator[Text]:
    """Yield a peer's row, and below it its machine, its other attributes, its id and the reason why it is unavailable."""
    style = "" if peer.state == State.SERVING.value else "yellow"
    layers = f"{peer.layers[0]}:{peer.layers[1]}" if peer.layers else "?"
    address = peer.address
    if len(address) > ADDRESS_WIDTH or len(layers) >= LAYERS_WIDTH:
        yield from _wrap(f"{layers:<{LAYERS_WIDTH - 1}} {address}", width, style=style)
        layers = address = ""
    capacity = f"{_count(peer.free_positions or 0)} of {_count(peer.total_positions)}" if peer.total_positions else "-"
    row = ROW.format(layers, address, peer.state, _duration(peer.round_trip_seconds), _duration(peer.frame_seconds), capacity)
    yield from _wrap(row, width, style=style)

    is_local = peer.reachability == Reachability.UNTESTED and Address.parse(peer.address).is_loopback  # Nothing to test.
    reachability = None if is_local else REACHABILITY.get(peer.reachability)
    if reachability and peer.relays:
        reachability += f" via {' and '.join(peer.relays)}"
    attributes = [
        reachability,
        peer.weights and f"{peer.weights} weights",
        peer.activations not in (None, "fp32") and f"{peer.activations} activations",
        peer.uplink_bytes_per_second and f"{peer.uplink_bytes_per_second * 8 / 1e6:,.1f} Mbit/s uplink",
        peer.draft_head and f"{peer.draft_head} draft head",
        peer.next_layers and f"moving to {peer.next_layers[0]}:{peer.next_layers[1]}",
        "in no pipeline" if peer.is_unconnected else peer.is_spare and not peer.sessions and "spare",
        peer.is_leaving and "handing its layers over",
        peer.release and f"DSD {peer.release}",
    ]
    for text, shade in (
        (_machine(peer), "bold"),
        (peer.layout, ""),
        (_work(peer), ""),
        *((link, "") for link in links),
        (describe_progress(peer), style),
        (", ".join(attribute for attribute in attributes if isinstance(attribute, str) and attribute), ""),
        (peer.peer_id and f"id {peer.peer_id}", "dim"),
        (peer.problem, style),
        (_firewall_hint(peer) if peer.state == UNREACHABLE and peer.name and not has_left else "", style),
    ):
        if text:
            yield from _wrap(text, width, indent=LAYERS_WIDTH, style=shade)


def _work(peer: PeerView) -> str:
    waiting = f", {peer.waiting} waiting" if peer.waiting else ""
    now = _plural(peer.sessions, "session") + waiting if peer.sessions else ""
    if not peer.served_requests:
        return now
    done = f"served {_plural(peer.served_requests, 'request')}, {_count(peer.computed_tokens or 0)} tokens"
    if hours := (peer.served_seconds or 0) // HOUR_SECONDS:
        done += f" in {_plural(hours, 'hour')}, {format_bytes(peer.sent_bytes or 0)} sent"
    return f"{now or 'idle'}; {done}" if peer.sessions is not None else done


def describe_weak_points(peers: Sequence[PeerView]) -> Iterator[str]:
    def named(peer: PeerView, *more: str) -> str:
        first, end = peer.layers or (0, 0)
        return f"{peer.label} ({', '.join([f'layers {first}:{end}', *more])})"

    slowest = [named(peer, peer.bottleneck) for peer in peers if peer.bottleneck]
    alone = [named(peer) for peer in peers if peer.lacks_replica and len(peers) > 1]
    for label, names in (("bottleneck", slowest), ("no replica", alone)):
        if names:
            more = len(names) - MAX_NAMED
            yield f"{label}: {', '.join(names[:MAX_NAMED])}{f' and {more} more' if more > 0 else ''}"


def _plural(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _links(peer: PeerView, peers: Sequence[PeerView]) -> list[str]:
    """Describe a peer's local links and its paths to nodes behind NAT, first those to the machines of the pipeline."""
    links = {**peer.nat_paths, **{other: link.describe() for other, link in peer.links.items()}}
    linked = sorted((other for other in peers if other.peer_id in links), key=lambda other: not other.in_route)
    return [f"to {other.label}: {links[other.peer_id or '']}" for other in linked[:MAX_LINKS]]


def _firewall_hint(peer: PeerView) -> str:
    return f"other machines hear from it, so its firewall may block TCP port {Address.parse(peer.address).port}"


def _machine(peer: PeerView) -> str:
    hardware = peer.memory_bytes and f"{peer.gpu or 'CPU'}, {format_bytes(peer.memory_bytes)}"
    return ": ".join(part for part in (peer.name, hardware) if part)


def describe_progress(peer: PeerView) -> str:
    if not peer.bytes_to_load:
        return ""
    loaded = peer.loaded_bytes or 0
    return f"loading: {100 * loaded // peer.bytes_to_load}% of {format_bytes(peer.bytes_to_load)}"


def _wrap(text: str, width: int, *, indent: int = 0, style: str = "") -> Iterator[Text]:
    """Wrap text at spaces. Peers choose their names and error messages, so neither markup nor control codes are obeyed."""
    for line in Text(strip_controls(text)).wrap(Console(), width - indent, overflow="fold"):
        yield Text(" " * indent + line.plain.rstrip(), style)


def _duration(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    return f"{seconds * 1000:.1f} ms" if seconds < 0.9999 else f"{seconds:.1f} s"


def _count(tokens: int) -> str:
    """Format a token count in at most six characters, such as 8192, 131k or 1.0M."""
    if tokens < 100_000:
        return str(tokens)
    return f"{tokens // 1000}k" if tokens < 1_000_000 else f"{tokens / 1e6:.1f}M"
