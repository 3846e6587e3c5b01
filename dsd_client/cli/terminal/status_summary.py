"""The summary that `dsd status` prints first: a verdict, and one line for each machine."""

from collections.abc import Iterator, Sequence

from rich.cells import cell_len, set_cell_size
from rich.text import Text

from dsd_client.cli.terminal.colors import strip_controls
from dsd_client.cli.terminal.status_table import describe_progress, describe_weak_points
from dsd_client.swarm.peers.peer_view import PeerView, Survey
from dsd_core.errors import DsdError
from dsd_core.membership.record import PeerRecord, Role, State
from dsd_core.membership.relays import lost_relays, sole_relay
from dsd_core.reporting.missing_machines import describe_incompatible, describe_leaving, describe_sole_relay, machine_name
from dsd_core.reporting.other_models import OtherModel
from dsd_core.sizes import format_bytes

HEADER = ("machine", "release", "layers", "hardware", "state")


def failed_verdict(problem: DsdError) -> Text:
    return Text(strip_controls(f"not ready: {problem.cause}"), "bold red")


def render(
    model: str, found: Survey, records: Sequence[PeerRecord], others: Sequence[OtherModel] = (), switched_by: str = ""
) -> list[Text]:
    """Return the summary's lines. `records` are those of the live members, including relays and paused machines."""
    if found.problem is None:
        pipeline = " -> ".join(peer.label for peer in found.peers if peer.in_route)
        context = f", with a context of {found.context_length:,} tokens" if found.context_length else ""
        verdict = Text(strip_controls(f"ready: {model} runs on {pipeline}{context}"), "bold green")
    else:
        verdict = failed_verdict(found.problem)
        verdict.append(strip_controls(f"; the model is {model}") if found.peers else "")

    rows = [HEADER, *_rows(found, records)]
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    table = ["  ".join(map(set_cell_size, row, widths)).rstrip() for row in rows] if len(rows) > 1 else []
    notes = list(_notes(found, records))
    blocks = [Text(strip_controls(line)) for block in (table, notes) if block for line in ("", *block)]
    # A verdict that names those machines has said so already.
    unnamed = [record for record in records if f"{machine_name(record)} runs" not in verdict.plain]
    return [verdict, *render_others(others), *render_switch(switched_by), *render_incompatible(unnamed), *blocks]


def render_others(others: Sequence[OtherModel]) -> list[Text]:
    """Return a line for each further model of the swarm."""
    return [Text(strip_controls(f"also: {model.describe()}"), "yellow" if model.problem else "green") for model in others]


def render_switch(switched_by: str) -> list[Text]:
    """Return the line that says who has chosen the model, if the swarm has switched."""
    return [Text(strip_controls(f"the last switch was asked for by {switched_by}"))] if switched_by else []


def render_incompatible(records: Sequence[PeerRecord]) -> list[Text]:
    """Return a line for each machine of another protocol."""
    return [Text(strip_controls(text), "yellow") for record in records if (text := describe_incompatible([record]))]


def _rows(found: Survey, records: Sequence[PeerRecord]) -> list[tuple[str, ...]]:
    rows: dict[str, tuple[str, ...]] = {}
    for peer in found.peers:
        layers = f"{peer.layers[0]}:{peer.layers[1]}" if peer.layers else "-"
        hardware = f"{peer.gpu or 'CPU'}, {format_bytes(peer.memory_bytes)}" if peer.memory_bytes else "-"
        rows[peer.peer_id or peer.address] = peer.label, peer.release or "?", layers, hardware, _state(peer)
    without_layers = [(each.record, describe_leaving(each)) for each in found.departed]
    without_layers += [(each, _state_without_layers(each)) for each in records if each.role is Role.RELAY]
    for record, state in without_layers:
        rows[record.peer] = machine_name(record), record.release or "?", "-", "-", state
    return list(rows.values())


def _state_without_layers(record: PeerRecord) -> str:
    if record.is_incompatible:
        return "incompatible"
    return "paused" if record.is_paused else "relay"


def _state(peer: PeerView) -> str:
    parts = (
        describe_progress(peer) or peer.state,
        peer.sessions and f"{peer.sessions} running",
        peer.waiting and f"{peer.waiting} waiting",
        "in no pipeline" if peer.is_unconnected else peer.is_spare and not peer.sessions and "spare",
        peer.is_leaving and "handing its layers over",
    )
    return ", ".join(part for part in parts if isinstance(part, str))


def _notes(found: Survey, records: Sequence[PeerRecord]) -> Iterator[str]:
    departed = {each.record.peer for each in found.departed}
    for peer in found.peers:
        if peer.problem and peer.peer_id not in departed and (peer.problem_code or peer.state != State.JOINING.value):
            yield f"{peer.label}: {peer.problem}"
    yield from (f"{machine_name(record)}: {record.machine.link_problem}" for record in records if record.machine.link_problem)
    is_cut_off = any(lost_relays(each, records, found.departed) for each in found.departed)
    if found.missing_memory_bytes and not is_cut_off:
        yield f"{format_bytes(found.missing_memory_bytes)} of memory is missing; add a machine that can spare that much"
    for address, megabits in found.saturated_relays.items():
        yield f"relay {address} is saturated at {megabits:g} Mbit/s"
    if relay := sole_relay(records):
        yield describe_sole_relay(*relay)
    yield from describe_weak_points(found.peers)
    if found.better_split:
        yield found.better_split
