"""Which release of DSD a peer runs, and which machines of another protocol a model is waiting for."""

import re
from collections.abc import Sequence

from dsd_core.errors import ErrorText
from dsd_core.membership.record import ModelIdentity, PeerRecord, State, is_same_model
from dsd_core.release import PROTOCOL_VERSION

_RELEASE = re.compile(r"[0-9][0-9A-Za-z.+]{0,31}")


def clean_release(stated: str) -> str:
    """Return the release that a peer states, or "" if that is no version number."""
    return stated if _RELEASE.fullmatch(stated) else ""


def release_order(release: str) -> tuple[int, ...]:
    """Return a key that sorts earlier releases first."""
    return tuple(map(int, re.findall("[0-9]+", release)[:3]))


def describe_member(record: PeerRecord) -> str:
    """Return words such as "east, DSD 0.13.0", for the log."""
    return f"{record.machine.name or record.addresses[0]}, DSD {record.release or 'of an unknown release'}"


def describe_mismatch(machine: str, protocol: int, release: str) -> ErrorText:
    """Say that `machine` speaks another protocol, and which side to upgrade."""
    runs = f"DSD {release}" if clean_release(release) else "a release of DSD"
    if protocol < PROTOCOL_VERSION:
        return ErrorText(f"{machine} runs {runs}, which is too old for this machine", "upgrade DSD there")
    return ErrorText(f"{machine} runs {runs}, which is too new for this machine", "upgrade DSD here")


def needed_but_incompatible(model: ModelIdentity, records: Sequence[PeerRecord]) -> list[PeerRecord]:
    """Return the machines of another protocol that hold layers of `model`, unless the other machines hold all of it."""
    incompatible = [record for record in records if record.is_incompatible and is_same_model(record.unused_holding, model)]
    if not incompatible:
        return []
    held = _held_layers(model, records)
    return [record for record in incompatible if not held.issuperset(range(record.unused_holding.num_layers))]


def incompatible_with_missing_layers(model: ModelIdentity, records: Sequence[PeerRecord]) -> list[PeerRecord]:
    """Return the machines of another protocol that hold a layer of `model` which no other machine holds."""
    needed = needed_but_incompatible(model, records)
    if not needed:
        return []
    held = _held_layers(model, records)
    return [record for record in needed if not held.issuperset(record.unused_holding.span)]


def _held_layers(model: ModelIdentity, records: Sequence[PeerRecord]) -> set[int]:
    holdings = (record.holding for record in records if record.state is not State.DRAINING)
    return {layer for holding in holdings if is_same_model(holding, model) for layer in holding.span}
