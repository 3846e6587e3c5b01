"""Machine names and the other optional record fields: cleaned on arrival, and never a reason to refuse a record."""

import math
import unicodedata
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsd_core.address import Address
from dsd_core.membership.names import MAX_NAME_CHARACTERS, clean_name, distinct_names
from dsd_core.membership.orders import SwitchInfo
from dsd_core.membership.profile import Point, Profile
from dsd_core.membership.record import MachineInfo, PlacementInfo, SharingInfo
from dsd_core.network.identity import Identity
from dsd_core.planning.memory.tiers import span_tables
from dsd_core.wire.profiles import profile_to_bytes
from dsd_core.wire.records import record_from_wire, record_to_wire, signed_from_wire, signed_to_wire
from dsd_core.wire.v1 import peer_pb2
from tests.core.membership.conftest import HOLDING, record_of, signed_by

ALICE = Identity.ephemeral()
DESK = MachineInfo("desk", "NVIDIA GeForce RTX 4090", 20 << 30, loaded_bytes=5 << 30, bytes_to_load=9 << 30, problem="hub")
PLACEMENT = PlacementInfo(0.25, 0.5, bytes([1] * HOLDING.num_layers), range(1, 2), True, True, 1 << 33, 1 << 34)


@pytest.mark.parametrize(
    ("sent", "shown"),
    [
        ("Büro-PC 書斎", "Büro-PC 書斎"),
        ("हिन्दी", "हिन्दी"),
        ("<b>[red]%s{0}", "<b>[red]%s{0}"),
        ("a\x1b[2J\x9b\x07b", "a[2Jb"),
        (" one\r\ntwo\u2028three\t", "one two three"),
        ("\u202eksed\u2066\u200b\U000e0041", "ksed"),
        ("\u3164\u2800\u0301", ""),
        ("z" + "\u0301\u200d" * 30, "z\u0301\u0301"),
        ("x" * 1500, "x" * 37 + "..."),
    ],
    ids=lambda text: ascii(text[:12]),
)
def test_a_name_arrives_as_one_short_visible_line(sent: str, shown: str) -> None:
    said = record_to_wire(record_of(ALICE))
    said.name = said.gpu = sent.encode()
    assert record_from_wire(said).machine == MachineInfo(shown, shown)


@settings(max_examples=60, derandomize=True, deadline=None)
@given(st.binary(max_size=300) | st.text().map(str.encode), st.sampled_from([b"\xf2\x01", b"\xfa\x01", b"\x82\x02"]))
def test_arbitrary_bytes_in_an_optional_field_do_not_invalidate_a_record(value: bytes, tag: bytes) -> None:
    field = tag + peer_pb2.ProbeRequest(peer=value or b"\xff").SerializeToString()[1:]  # The length and the bytes.
    content = signed_by(ALICE).content + field
    name = signed_from_wire(peer_pb2.SignedRecord(record=content, signature=bytes(64))).record.machine.name
    assert len(name) <= MAX_NAME_CHARACTERS
    assert not any(unicodedata.category(character)[0] == "C" for character in name)
    assert clean_name(name) == name


def test_machine_and_placement_arrive_as_signed() -> None:
    signed = signed_by(ALICE, machine=DESK, placement=replace(PLACEMENT, profile=PROFILE))
    assert signed_from_wire(signed_to_wire(signed, 0.0)) == signed


@pytest.mark.parametrize(
    "change",
    [
        {"layer_seconds": math.nan},
        {"head_seconds": -1.0},
        {"reach": PLACEMENT.reach + b"1"},
        {"next_span": range(HOLDING.num_layers + 1)},
    ],
)
def test_invalid_placement_fields_are_ignored(change: dict[str, object]) -> None:
    said = record_to_wire(record_of(ALICE, placement=replace(PLACEMENT, **change)))
    assert record_from_wire(said) == record_of(ALICE)


def test_layout_and_drafter_arrive_as_signed_and_invalid_ones_are_cleaned() -> None:
    sharing = SharingInfo(drafter="owner/small:Q8_0", drafter_root="ab" * 32)
    record = record_of(ALICE, machine=MachineInfo(layout="20 layers on the GPU"), sharing=sharing)
    said = record_to_wire(record)
    assert record_from_wire(said) == record
    said.layout, said.gateway_drafter, said.drafter_root = b"a\x1b\xffb", b"\xff", b"short"
    assert record_from_wire(said) == record_of(ALICE, machine=MachineInfo(layout="a b"))


def test_the_totals_arrive_as_signed() -> None:
    machine = MachineInfo(served_requests=45, computed_tokens=1333, served_seconds=45_000, sent_bytes=1 << 40)
    assert record_from_wire(record_to_wire(record_of(ALICE, machine=machine))).machine == machine


def test_a_link_problem_arrives_as_one_short_clean_line() -> None:
    record = record_of(ALICE, machine=MachineInfo(link_problem="allow TCP port 4110"))
    said = record_to_wire(record)
    assert record_from_wire(said) == record
    said.link_problem = b"a\x1b\xff" + b"b" * 999
    assert record_from_wire(said).machine.link_problem == "a " + "b" * 197


PROFILE = Profile((Point(1, 1.0, 8192), Point(3, 7.25, 4096)), (), (Point(2, 2.0, 512),))


def test_a_profile_arrives_as_signed_in_a_record_and_in_an_answer_to_an_order() -> None:
    placement = replace(PLACEMENT, profile=PROFILE, is_estimated=True, is_leaving=True)
    record = record_of(ALICE, placement=placement, switch=SwitchInfo(1, profile=PROFILE))
    assert record_from_wire(record_to_wire(record)) == record


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.integers(0, len(profile_to_bytes(PROFILE))), st.binary(max_size=4), st.integers(0, 4))
def test_a_damaged_profile_is_ignored_or_gives_usable_costs(at: int, inserted: bytes, removed: int) -> None:
    said, content = record_to_wire(record_of(ALICE, placement=PLACEMENT)), profile_to_bytes(PROFILE)
    said.profile = content[:at] + inserted + content[at + removed :]
    placement = record_from_wire(said).placement
    assert replace(placement, profile=None) == (PLACEMENT if placement.profile else replace(PLACEMENT, reach=b""))
    times, contexts = span_tables(placement.profile, 4)
    assert (times > 0).all()
    assert (contexts >= 0).all()


def test_progress_never_exceeds_its_total() -> None:
    said = record_to_wire(record_of(ALICE, machine=MachineInfo(loaded_bytes=9, bytes_to_load=5)))
    assert record_from_wire(said).machine.loaded_bytes == 5


def test_machine_info_is_omitted_if_the_record_would_be_too_large() -> None:
    far = Address("x" * 255, 65535)
    large = {"addresses": (far,) * 3, "relays": (far,) * 2, "holding": replace(HOLDING, model="🙂" * 128)}
    signed = signed_by(ALICE, machine=MachineInfo("🙂" * 40, "🙂" * 40), **large)
    assert signed_from_wire(signed_to_wire(signed, 0.0)).record == replace(signed.record, machine=MachineInfo())


@pytest.mark.parametrize("imitation", ["laptop", "LAPTOP", "1apt0p", "Iap-top", "l\u0430ptop", "laptop #aaaaaa", "[::1]:4100"])
def test_a_name_that_imitates_another_is_shown_with_its_peer_id(imitation: str) -> None:
    shown = distinct_names({"a" * 52: "laptop", "b" * 52: imitation, "c" * 52: "desk", "d" * 52: ""})
    assert shown["b" * 52] == f"{imitation} #bbbbbb"
    assert shown["c" * 52] == "desk"
    assert "d" * 52 not in shown
