"""The saved last swarm, and how `--join` combines with it."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import MAX_SEEDS, JoinToken
from dsd_core.network.joining.last_swarm import FILE, LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_node.membership.swarm_membership import find_seeds

HERE, THERE = Address("127.0.0.1", 4100), Address("127.0.0.1", 4101)
ALICE, BOB = (Identity.ephemeral().peer_id for _ in range(2))
PRIVATE = JoinToken(((HERE, ALICE),), b"swarm", b"s" * 32)


def test_the_saved_token_is_read_back_and_can_be_replaced(tmp_path: Path) -> None:
    last = LastSwarm(tmp_path)
    assert last.read() is None
    for token in (PRIVATE, JoinToken(((THERE, BOB),))):
        last.keep(token)
        assert LastSwarm(tmp_path).read() == token
    assert sorted(os.listdir(tmp_path)) == [FILE, "swarms"]
    assert (tmp_path / FILE).stat().st_mode & 0o777 == 0o600


def test_the_model_is_saved_with_the_token(tmp_path: Path) -> None:
    last = LastSwarm(tmp_path)
    last.keep(PRIVATE, "/models/größer")
    assert last.read() == PRIVATE
    assert last.seeds(()) == replace(Seeds.of(PRIVATE), model="/models/größer")
    assert last.seeds([str(THERE)]).model is None


def test_a_damaged_file_is_an_error_unless_join_is_given(tmp_path: Path) -> None:
    LastSwarm(tmp_path).keep(PRIVATE)
    (tmp_path / FILE).write_text("dsd1damaged\n")
    with pytest.raises(UsageError, match="join again with --join"):
        find_seeds((), private=False, data_dir=tmp_path)
    assert find_seeds([str(THERE)], private=False, data_dir=tmp_path) == Seeds(((THERE, None),))


def test_without_a_directory_nothing_is_kept() -> None:
    last = LastSwarm(None)
    last.keep(PRIVATE)
    assert last.read() is None


def test_a_file_readable_by_others_is_refused(tmp_path: Path) -> None:
    """The file holds the swarm's secret and the peers to trust."""
    LastSwarm(tmp_path).keep(PRIVATE)
    (tmp_path / FILE).chmod(0o644)
    with pytest.raises(UsageError, match="open to other users"):
        LastSwarm(tmp_path).read()


def test_an_unwritable_directory_is_a_usage_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="cannot write"):
        LastSwarm(tmp_path / "file").keep(PRIVATE)


def test_addresses_and_tokens_can_be_combined() -> None:
    seeds = Seeds.parse([str(THERE), PRIVATE.encode()])
    assert seeds == Seeds(((THERE, None), (HERE, ALICE)), b"swarm", b"s" * 32)
    assert "s" * 32 not in repr(seeds)


def test_two_peers_at_one_address_are_both_known(tmp_path: Path) -> None:
    """This happens behind a relay."""
    token = JoinToken(((HERE, ALICE), (HERE, BOB)))
    seeds = Seeds.parse([str(HERE), token.encode()])
    assert seeds.peers == ((HERE, ALICE), (HERE, BOB))
    assert Seeds.parse([JoinToken((seed,)).encode() for seed in token.seeds]) == seeds
    LastSwarm(tmp_path).keep(Seeds().token(token.seeds))
    assert LastSwarm(tmp_path).seeds(()).peers == seeds.peers


def test_tokens_of_different_swarms_are_refused() -> None:
    with pytest.raises(UsageError, match="different swarms"):
        Seeds.parse([PRIVATE.encode(), JoinToken(((THERE, BOB),)).encode()])


@pytest.mark.parametrize("text", ["no where", "dsd1nonsense", ""])
def test_text_that_is_neither_an_address_nor_a_token_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        Seeds.parse([text])


def test_saved_peers_stand_in_for_the_named_ones_only_in_the_same_private_swarm(tmp_path: Path) -> None:
    last, public = LastSwarm(tmp_path), JoinToken(((HERE, ALICE), (THERE, BOB)))
    last.keep(PRIVATE)
    assert last.of_private_swarm(replace(Seeds.of(PRIVATE), peers=((THERE, None),))).peers == PRIVATE.seeds
    assert last.of_private_swarm(Seeds(((HERE, ALICE),), b"other", b"o" * 32)) == Seeds()
    last.keep(public)
    assert last.of_private_swarm(Seeds.parse([str(HERE)])) == Seeds()


def test_saved_peers_of_a_swarm_with_the_same_id_but_another_secret_are_not_asked(tmp_path: Path) -> None:
    last = LastSwarm(tmp_path)
    last.keep(replace(PRIVATE, secret=b"o" * 32))
    assert last.of_private_swarm(Seeds.of(PRIVATE)) == Seeds()


def test_a_new_token_lists_current_members_first() -> None:
    seeds = Seeds.of(PRIVATE)
    assert seeds.token([(THERE, BOB)]) == JoinToken(((THERE, BOB), (HERE, ALICE)), b"swarm", b"s" * 32)
    assert seeds.token([(THERE, ALICE)]).seeds == ((THERE, ALICE),)
    many = [(Address("127.0.0.1", port), Identity.ephemeral().peer_id) for port in range(1, 40)]
    assert seeds.token(many).seeds == (*many[:8], (HERE, ALICE), *many[8 : MAX_SEEDS - 1])
    many[10] = THERE, ALICE  # who has moved is not looked for where it was
    assert seeds.token(many).seeds == tuple(many[:MAX_SEEDS])


@pytest.mark.parametrize("join", [[str(HERE)], [JoinToken(((THERE, ALICE),)).encode()]])
def test_joining_a_peer_of_the_last_swarm_restores_its_peers_and_model(join: list[str]) -> None:
    last = Seeds(((HERE, ALICE), (Address("127.0.0.1", 4102), BOB)), model="a model")
    together = Seeds.parse(join).merged_with(last)
    assert together.model == "a model"
    assert set(together.peers) == {*last.peers, *Seeds.parse(join).peers}


@pytest.mark.parametrize("join", [[str(THERE)], [PRIVATE.encode()]])
def test_joining_another_swarm_ignores_the_last_one(join: list[str]) -> None:
    assert Seeds.parse(join).merged_with(Seeds(((HERE, ALICE),))) == Seeds.parse(join)
