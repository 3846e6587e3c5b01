"""The host of a public swarm: how a peer learns its key, and that nobody else's word counts."""

import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.address import Address
from dsd_core.errors import Refused, UsageError
from dsd_core.membership.ids import handle_of, public_bytes_of
from dsd_core.membership.orders import PUBLIC_PROOF, Order, OrderedModel
from dsd_core.membership.record import MachineInfo, PlacementInfo
from dsd_core.network.access.control import AccessControl, Right
from dsd_core.network.access.founder import create_swarm, sign_order
from dsd_core.network.access.revocations import Revocations, sign_revocations
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_engine.loader.find import may_name_local_files
from dsd_node.commands.exclusion import node_called
from dsd_node.node_config import NodeConfig
from dsd_node.rebalance_order import RebalanceOrder
from dsd_node.switching.hosting import keep_consent, with_own_host
from dsd_node.switching.order_book import FILE, OrderBook

HOST, STRANGER, NODE, OWN = (Identity.from_private_bytes(bytes([number]) * 32) for number in range(1, 5))
ADDRESS = Address("203.0.113.7", 4100)
TOKEN = JoinToken(((ADDRESS, NODE.peer_id),), host=HOST.peer_id)


def member(peer=OWN, data_dir=None):
    access = AccessControl(peer.peer_id, data_dir=data_dir)
    access.expect(HOST.peer_id)
    return access


def revocation(signer=HOST, sequence=1, proof=PUBLIC_PROOF, nodes=(NODE,)):
    return sign_revocations(signer, proof, Revocations(sequence, frozenset(handle_of(each.peer_id) for each in nodes)))


def order(name, sequence, signer=HOST, founder=HOST, proof=PUBLIC_PROOF):
    return sign_order(signer, Order(founder.peer_id, proof, sequence, OrderedModel(name, "aa" * 32)))


def book_with(orders, data_dir=None):
    records = [SimpleNamespace(record=SimpleNamespace(order=each)) for each in orders]
    return OrderBook(SimpleNamespace(access=member(), records=records, pass_on=lambda _: None), data_dir)


def test_a_token_names_the_host_and_the_swarm_stays_public():
    seeds = Seeds.parse([TOKEN.encode()])
    assert (seeds.host, seeds.anchor, seeds.token(seeds.peers)) == (HOST.peer_id, None, TOKEN)


def test_nodes_that_were_started_apart_can_be_used_together_under_the_first_ones_host():
    seeds = Seeds.parse([TOKEN.encode(), replace(TOKEN, host=STRANGER.peer_id).encode()])
    assert (seeds.host, seeds.introducers) == (HOST.peer_id, frozenset())


def test_a_volunteer_that_joined_by_token_and_names_a_model_does_not_become_the_host_at_a_restart(tmp_path):
    keep_consent(tmp_path)
    last = LastSwarm(tmp_path)
    last.keep(replace(TOKEN, host=None))
    config = NodeConfig("smollm2", None, ADDRESS, data_dir=tmp_path)
    assert with_own_host(last.seeds(()), config, OWN.peer_id).host is None


def test_only_a_named_peer_is_believed_about_the_host_and_only_once(caplog):
    access = AccessControl(OWN.peer_id)
    access.expect(None, [NODE.peer_id, HOST.peer_id])
    access.hear_of_host(STRANGER.peer_id, public_bytes_of(STRANGER.peer_id))
    access.hear_of_host(HOST.peer_id, b"short")
    assert access.host is None
    access.hear_of_host(HOST.peer_id, public_bytes_of(HOST.peer_id))
    access.hear_of_host(NODE.peer_id, public_bytes_of(STRANGER.peer_id))
    assert (access.host, caplog.text) == (HOST.peer_id, "")


@pytest.mark.parametrize(("second", "warns"), [(HOST, False), (STRANGER, True)], ids=["confirmed", "contradicted"])
def test_a_pinned_host_stays_with_a_warning_if_no_named_peer_confirms_it(caplog, second, warns):
    access = AccessControl(OWN.peer_id)
    access.expect(HOST.peer_id, [NODE.peer_id, second.peer_id])
    access.hear_of_host(NODE.peer_id, public_bytes_of(STRANGER.peer_id))
    access.hear_of_host(second.peer_id, public_bytes_of(second.peer_id))
    assert (access.host, "is pinned and stays" in caplog.text) == (HOST.peer_id, warns)


def test_a_bare_address_keeps_the_pinned_host_and_a_token_replaces_it(tmp_path):
    last = LastSwarm(tmp_path)
    last.keep(TOKEN)
    joins = str(ADDRESS), "203.0.113.8:4100", replace(TOKEN, host=STRANGER.peer_id).encode()
    assert [last.seeds([join]).merged_with(last.seeds(())).host for join in joins] == [HOST.peer_id, None, STRANGER.peer_id]
    assert last.seeds([str(ADDRESS)]).host == HOST.peer_id


def test_an_excluded_node_is_refused_all_but_the_revocations_also_after_a_restart(tmp_path):
    access = member(data_dir=tmp_path)
    assert access.learn(revocation())
    access.save()
    restarted = member(data_dir=tmp_path)
    restarted.require_caller(NODE.peer_id, {}, Right.LEARN)
    restarted.require_caller(STRANGER.peer_id, {}, Right.SERVE)
    for right in (Right.MEET, Right.USE, Right.SERVE):
        with pytest.raises(Refused, match="has excluded this node"):
            restarted.require_caller(NODE.peer_id, {}, right)
    assert "has excluded this node" in member(NODE, tmp_path).own_objection(Right.SERVE)


def test_nobody_but_the_host_excludes_a_node_and_an_earlier_list_lets_none_back():
    access, private_proof = member(), create_swarm(HOST.peer_id, None)[1]
    forged = revocation(STRANGER), revocation(proof=private_proof), revocation(STRANGER)[:64] + revocation()[64:]
    assert not any(map(access.learn, forged))
    assert not AccessControl(OWN.peer_id).learn(revocation()), "without a host, no list counts"
    assert access.learn(revocation(sequence=5))
    assert not access.learn(revocation(sequence=4, nodes=()))
    assert access.revocations.excludes(NODE.peer_id)


def test_a_forged_order_or_one_for_the_hosts_private_swarm_is_ignored():
    private_proof = create_swarm(HOST.peer_id, None)[1]
    forged = order("a", 9, STRANGER), order("b", 9, STRANGER, STRANGER), order("c", 9, proof=private_proof), b"noise"
    assert book_with([*forged, order("true", 1)]).latest().current.name == "true"


def test_a_replayed_order_is_ignored_after_a_restart(tmp_path):
    (tmp_path / FILE).write_text(order("new", 2).hex())
    (tmp_path / FILE).chmod(0o600)
    assert book_with([order("old", 1)], tmp_path).latest().current.name == "new"


@pytest.mark.parametrize(("age_seconds", "counts"), [(60, True), (86_400, False)])
def test_a_replayed_record_of_the_host_orders_no_rebalance(age_seconds, counts):
    sequence = int(1000 * (time.time() - age_seconds))
    record = SimpleNamespace(peer=HOST.peer_id, swarm=b"", sequence=sequence, placement=PlacementInfo(orders_rebalance=True))
    choice = SimpleNamespace(peer=OWN.peer_id, all_records=[record])
    assert RebalanceOrder(choice, book_with([order("a", 1)]).latest).is_given() == counts


@pytest.mark.parametrize(
    "name", ["/srv/m.gguf", "~/m.gguf", "../m", "own", "own/m", "own/m:Q8_0", "own@main", "ollama:m", "ollama.com/m", "C:\\m"]
)
def test_every_spelling_of_a_local_model_is_recognised(name, tmp_path, monkeypatch):
    (tmp_path / "own/m").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    assert may_name_local_files(name)
    assert not any(map(may_name_local_files, ("owner/model:Q8_0", "smollm2", "dsd-embedded:F16")))


def test_a_node_is_named_by_its_name_address_or_id_unless_that_is_ambiguous():
    def record(identity, name, port):
        return SimpleNamespace(peer=identity.peer_id, machine=MachineInfo(name), addresses=(replace(ADDRESS, port=port),))

    records, peer = [record(NODE, "attic", 1), record(STRANGER, "attic", 2), record(OWN, "desk", 3)], NODE.peer_id
    assert {node_called(name, records) for name in (peer, peer[:6], f"attic #{peer[:6]}", "203.0.113.7:1")} == {peer}
    assert (node_called("desk", records), node_called(peer, [])) == (OWN.peer_id, peer)
    for name, message in (("attic", "2 nodes are called"), (peer[:2], "no running node"), ("", "no running node")):
        with pytest.raises(UsageError, match=message):
            node_called(name, records)
