"""On a full disk, pins, bans and strikes are kept in memory, and other writes fail with a clear error."""

import errno
import os
from pathlib import Path

import pytest

from dsd_core.address import Address
from dsd_core.errors import Refused, StorageFull
from dsd_core.network import private_file
from dsd_core.network.banned_peers import BannedPeers, StruckPeers
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.tls.known_peers import KnownPeers

HERE = Address("127.0.0.1", 4100)
ALICE, BOB = (Identity.ephemeral().peer_id for _ in range(2))


@pytest.fixture
def full(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """The disk, until it is undone."""

    def no_room(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(private_file.os, "fsync", no_room)
    return monkeypatch


def test_pins_are_kept_in_memory_on_a_full_disk(full: pytest.MonkeyPatch, tmp_path: Path) -> None:
    known = KnownPeers(tmp_path)
    assert known.pin(HERE, ALICE)
    assert not known.pin(HERE, ALICE)
    assert known.get(HERE) == ALICE
    full.undo()
    with pytest.raises(Refused, match="somebody may be posing as it"):
        known.pin(HERE, BOB)


def test_bans_are_kept_in_memory_on_a_full_disk(full: pytest.MonkeyPatch, tmp_path: Path) -> None:
    banned = BannedPeers(tmp_path)
    banned.ban(ALICE, "a lie")
    assert ALICE in banned
    assert BOB not in banned


def test_unsaved_strikes_add_to_the_saved_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    struck = StruckPeers(tmp_path)
    struck.strike(ALICE, "kept")
    with monkeypatch.context() as patch:
        patch.setattr(private_file, "create", _no_room)
        struck.strike(ALICE, "not kept")
    struck.strike(ALICE, "kept")
    assert struck.count(ALICE) == 3
    assert StruckPeers(tmp_path).count(ALICE) == 2


def _no_room(path: Path, content: bytes) -> bool:
    raise StorageFull(f"no space for {path}")


def test_saving_a_key_or_swarm_on_a_full_disk_fails_and_leaves_no_file(full: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with pytest.raises(StorageFull, match=r"no space for .*; free some, or name another --data-dir"):
        Identity.load_or_create(tmp_path)
    with pytest.raises(StorageFull, match="no space for"):
        LastSwarm(tmp_path).keep(JoinToken(((HERE, ALICE),)))
    assert list(tmp_path.iterdir()) == [], "nothing is left half written"
