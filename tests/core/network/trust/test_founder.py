"""Only the key from which a swarm's secret was derived can order its model."""

import random
from dataclasses import replace

import pytest

from dsd_core.membership.orders import Order, OrderedModel, SwitchInfo
from dsd_core.membership.record import MachineInfo, PlacementInfo, SharingInfo
from dsd_core.network.access.founder import create_swarm, latest_order, saved_proof, sign_order, verified_order
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.wire.records import record_from_wire, record_to_wire
from tests.core.membership.conftest import HOLDING, record_of
from tests.core.membership.test_optional_fields import PROFILE

FOUNDER, MEMBER = Identity.ephemeral(), Identity.ephemeral()
CODE, PROOF = create_swarm(FOUNDER.peer_id, None)
SMALL, LARGE = OrderedModel("small", "11" * 32), OrderedModel("large", "22" * 32, "33" * 32, "44" * 20, "bfloat16", "55" * 32)
ORDER = Order(FOUNDER.peer_id, PROOF, 7, SMALL, LARGE)


def passing_on(*signed_orders):
    return [record_from_wire(record_to_wire(record_of(MEMBER, order=signed))) for signed in signed_orders]


def test_a_member_with_the_typed_code_verifies_an_order_that_another_passes_on():
    assert latest_order(passing_on(sign_order(FOUNDER, ORDER)), JoinCode.parse(CODE.encode()).secret) == ORDER


def test_an_earlier_order_does_not_displace_a_later_one():
    earlier = sign_order(FOUNDER, Order(FOUNDER.peer_id, PROOF, 6, LARGE))
    assert latest_order(passing_on(earlier, sign_order(FOUNDER, ORDER), earlier), CODE.secret) == ORDER


@pytest.mark.parametrize(
    "forged",
    [
        sign_order(MEMBER, ORDER),
        sign_order(MEMBER, replace(ORDER, founder=MEMBER.peer_id)),
        sign_order(MEMBER, replace(ORDER, founder=MEMBER.peer_id, proof=create_swarm(MEMBER.peer_id, None)[1])),
        sign_order(FOUNDER, replace(ORDER, proof=create_swarm(FOUNDER.peer_id, None)[1])),
        sign_order(FOUNDER, replace(ORDER, proof=b"")),
    ],
    ids=["in the founder's name", "with the founder's proof", "with its own proof", "of another swarm", "without a proof"],
)
def test_a_forged_order_is_ignored(forged):
    assert latest_order(passing_on(forged), CODE.secret) is None


def test_a_corrupted_order_is_ignored_and_corrupted_switch_info_does_not_invalidate_the_record():
    chance, signed = random.Random(0), sign_order(FOUNDER, ORDER)
    for position in range(len(signed)):
        changed = bytearray(signed)
        changed[position] ^= 1 << chance.randrange(8)
        assert verified_order(bytes(changed), CODE.secret) is None
        assert verified_order(signed[:position], CODE.secret) is None
    message = record_to_wire(record_of(MEMBER, switch=SwitchInfo(7, b"\2\1", 0.1, 0.2, range(1, 2), error="no space")))
    valid = message.switch_info
    for _ in range(500):
        changed = bytearray(valid)
        changed[chance.randrange(len(valid))] = chance.randrange(256)
        message.switch_info = bytes(changed)
        if switch := record_from_wire(message).switch:
            assert switch.span.stop <= len(switch.reach)
            assert switch.error.isprintable()


def test_a_founder_finds_the_proof_of_each_swarm_that_it_created(tmp_path):
    swarms = [create_swarm(FOUNDER.peer_id, tmp_path) for _ in range(2)]
    for code, proof in swarms:
        assert saved_proof(FOUNDER.peer_id, tmp_path, code.secret) == proof
        assert saved_proof(MEMBER.peer_id, tmp_path, code.secret) is None
    assert saved_proof(FOUNDER.peer_id, tmp_path, CODE.secret) is None


def test_a_record_has_space_for_an_order_with_the_longest_names():
    model = replace(LARGE, name="é" * 200)
    record = record_of(
        MEMBER,
        holding=replace(HOLDING, model="m" * 128, num_layers=128),
        round_trips={bytes([number] * 10): 0.5 for number in range(16)},
        placement=PlacementInfo(0.5, 0.5, b"\1" * 128, profile=PROFILE),
        machine=MachineInfo("n" * 40, "g" * 40),
        sharing=SharingInfo(is_on=True, root="66" * 32),
        order=sign_order(FOUNDER, replace(ORDER, current=model, proposed=model)),
        switch=SwitchInfo(2**50, b"\1" * 128, 0.5, 0.5, range(1, 2), True, 2**40, 2**40, profile=PROFILE),
    )
    assert record_from_wire(record_to_wire(record)) == record
