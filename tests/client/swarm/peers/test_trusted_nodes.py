"""A prompt reaches only the nodes that the client trusts and the swarm admits, and `stats.seen_by` names them."""

import asyncio
import json
import logging
from types import SimpleNamespace

import pytest

from dsd_client.cli.commands.status import status
from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers, NotCovered, Refused, UsageError
from dsd_core.network.access.invitation import Invitation
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_node.membership import audit_reports
from testbed.simulation.world import simulated
from tests.client.swarm.drafters.conftest import start_drafter  # noqa: F401
from tests.client.swarm.peers.test_discovery import members  # noqa: F401
from tests.client.swarm.session.test_auditing import answer_at, heard, make_liar
from tests.client.swarm.session.test_failover import PROMPT, TOKENS, disturbed, slow_down
from tests.conftest import LAYERS, eventually
from tests.core.network.trust.test_invitations import CODE, FOUNDER, GUEST, PROOF, SWARM, revoking
from tests.swarm_client import swarm_client

# ruff: noqa: F811

WHOLE = range(LAYERS)
INVITATIONS = {name: Invitation.issue(FOUNDER, PROOF, name, may_serve=True) for name in ("north", "east", "south")}


def token(invitation, nodes):
    secret = CODE.secret if invitation.grant.may_serve else None
    return JoinToken(tuple((Address.parse(node.address), node.peer) for node in nodes), SWARM, secret, invitation).encode()


async def club(members, *names):
    """Start a replica of the model under each invitation."""
    return [await members.start(WHOLE, [token(INVITATIONS[name], members.swarm.nodes)]) for name in names]


def readers(result, field="peer_id"):
    return [node[field] for node in result.stats.seen_by]


@pytest.mark.faults("sessions")
async def test_routing_failover_and_audits_use_only_trusted_nodes(new_swarm, target):
    stranger, *trusted = [await new_swarm.start(target, WHOLE) for _ in range(4)]
    for node in trusted:
        slow_down(node, 0.001)

    async def kill(answers):
        await next(node for node in trusted if node.address in answers._conversation.route).kill()

    trust = [node.peer for node in trusted]
    async with swarm_client(new_swarm.addresses, str(target), "none", trust=trust, timeout=10, audit=0.05) as client:
        result = await disturbed(client, kill, speculation="off")
        await heard(client._shared.auditor)
    target.greedy(PROMPT, TOKENS).assert_same(result.token_ids)
    assert len(set(readers(result)) & set(trust)) == len(readers(result)) == 2
    assert all(node.engine.stores for node in trusted), "the third has audited"
    assert not stranger.engine.stores


@simulated
async def test_a_request_fails_rather_than_use_an_untrusted_node(new_swarm, target):
    trusted, stranger = await new_swarm.start(target, range(2)), await new_swarm.start(target, range(2, LAYERS))
    with pytest.raises((NotCovered, NoPeers), match=f"{stranger.address} .* is not in --trust"):
        async with swarm_client(new_swarm.addresses, str(target), "none", trust=[trusted.peer], timeout=0.2) as client:
            await client.generate(PROMPT, max_new_tokens=2)
    assert not stranger.engine.stores


@simulated
async def test_a_remote_drafter_is_used_and_named_only_if_it_is_trusted(one_stage, target, drafter, start_drafter):
    stage, remote = one_stage.nodes[0], await start_drafter(drafter)
    for trust in ([stage.peer], [stage.peer, remote.peer]):
        async with swarm_client([stage.address, remote.address], str(target), "swarm", trust=trust) as client:
            result = await client.generate(PROMPT, max_new_tokens=8, speculation="blocking", lookahead=2)
        assert readers(result) == trust
        assert ("no peer of the swarm drafts" in result.stats.drafter) == (remote.peer not in trust)


@simulated
async def test_a_scored_prompt_names_its_readers(one_stage, target):
    async with swarm_client(one_stage.addresses, str(target), "none") as client:
        assert readers((await client.score(PROMPT)).as_result()) == [one_stage.nodes[0].peer]


@pytest.mark.parametrize("trust", [[], [""], ["north"], ["127.0.0.1:4100"]], ids=str)
def test_a_list_that_names_no_key_is_refused_instead_of_trusting_all(trust):
    with pytest.raises(UsageError, match="trusted node"):
        swarm_client(["127.0.0.1:4100"], trust=trust)


@pytest.mark.faults("sessions")
async def test_a_guest_trusts_people_by_the_names_that_the_founder_signed(members, target):
    nodes = await club(members, "north", "east")
    for name in ("east", "north"):
        async with swarm_client([token(GUEST, nodes[:1])], str(target), "none", trust=[name.title()]) as client:
            result = await client.generate(PROMPT, max_new_tokens=4)
        assert readers(result, "invitation") == [name]


@simulated
async def test_a_running_client_stops_using_a_revoked_node_that_serves_on(members, target, monkeypatch):
    monkeypatch.setattr("dsd_client.swarm.peers.roster.PEER_CACHE_SECONDS", 0.0)
    monkeypatch.setattr("dsd_client.swarm.peers.revocation_watch.RECHECK_SECONDS", 0.0)
    north, south = await club(members, "north", "south")
    async with swarm_client([token(GUEST, [south, north])], str(target), "none", trust=["south"], timeout=0.2) as client:
        assert readers(await client.generate(PROMPT, max_new_tokens=2)) == [south.peer]
        members.memberships[0].gossiper.access.learn(revoking(INVITATIONS["south"]))
        await eventually(lambda: south.peer in members.memberships[0].gossiper.expelled)
        await client._swarm.roster.list_nodes()
        await eventually(lambda: south.peer in client._swarm._excluded)
        sessions = len(south.engine.stores)
        with pytest.raises((NotCovered, NoPeers)):
            await client.generate(PROMPT, max_new_tokens=2)
        assert len(south.engine.stores) == sessions


@pytest.mark.faults("simulation")
@simulated
async def test_an_open_conversation_leaves_a_revoked_node_that_serves_on(members, target, monkeypatch):
    monkeypatch.setattr("dsd_client.swarm.peers.revocation_watch.RECHECK_SECONDS", 0.0)
    nodes = await club(members, "north", "south")
    async with (
        swarm_client([token(GUEST, nodes)], str(target), "none") as client,
        client.conversation(positions=len(PROMPT) + 4, speculation="off") as answers,
    ):
        used = next(index for index, node in enumerate(nodes) if node.sessions)
        members.memberships[1 - used].gossiper.access.learn(revoking(INVITATIONS[("north", "south")[used]]))
        await eventually(lambda: not nodes[used].sessions)
        routes = {tuple(chunk.route) async for chunk in answers.ask(PROMPT, max_new_tokens=2)}
    assert routes == {(nodes[1 - used].address,)}


@pytest.mark.faults("sessions")
@simulated
async def test_a_trusted_node_is_found_among_more_replicas_than_are_probed(members, target, monkeypatch):
    monkeypatch.setattr("dsd_client.swarm.peers.directory.MAX_PEERS_PER_SPAN", 1)
    monkeypatch.setattr("dsd_client.swarm.peers.directory.random", SimpleNamespace(sample=lambda same, _: same, shuffle=len))
    first, *_ = await club(members, "north", "east", "south")
    await eventually(lambda: len(members.memberships[0].gossiper.records) == 3)
    for name in ("east", "south"):
        async with swarm_client([token(GUEST, [first])], str(target), "none", trust=[name], timeout=0.2) as client:
            assert readers(await client.generate(PROMPT, max_new_tokens=1), "invitation") == [name]


@pytest.mark.faults("sessions")
async def test_status_shows_the_pipeline_of_the_trusted_nodes(members, target, tmp_path, capsys):
    nodes = await club(members, "north", "east")
    await eventually(lambda: all(len(each.gossiper.records) == 2 for each in members.memberships))
    for node, name in zip(nodes, ("north", "east"), strict=True):
        await status([token(GUEST, nodes)], str(target), tmp_path, insecure_loopback=False, as_json=True, trust=[name])
        assert [peer["peer_id"] for peer in json.loads(capsys.readouterr().out)["peers"] if peer["in_route"]] == [node.peer]


@simulated
async def test_status_names_the_untrusted_node_that_has_the_missing_layers(new_swarm, target, tmp_path):
    trusted, stranger = await new_swarm.start(target, range(2)), await new_swarm.start(target, range(2, LAYERS))
    with pytest.raises(NotCovered, match=f"{stranger.address} .* is not in --trust"):
        await status(new_swarm.addresses, str(target), tmp_path, insecure_loopback=False, as_json=True, trust=[trusted.peer])


@simulated
async def test_a_revocation_ends_a_running_answer_and_the_next_request_says_why(members, target):
    (node,) = nodes = await club(members, "north")
    slow_down(node, 0.01)
    watching = asyncio.create_task(node.admission.watch_bans(every=0.01))

    async def revoke(answers):
        members.memberships[0].gossiper.access.learn(revoking(GUEST))

    try:
        async with swarm_client([token(GUEST, nodes)], str(target), "none", timeout=0.5) as client:
            with pytest.raises(DsdError, match="the founder has revoked the invitation of guest"):
                await disturbed(client, revoke, at_chunks=(2,), speculation="off")
    finally:
        watching.cancel()
    await eventually(lambda: node.sessions == 0)
    with pytest.raises(Refused, match=r"^the founder has revoked the invitation of guest; ask the founder for a new one$"):
        async with swarm_client([token(GUEST, nodes)], str(target), "none") as client:
            await client.generate(PROMPT, max_new_tokens=2)


@simulated
async def test_a_forged_invitation_is_refused_in_one_line(members, target):
    nodes = await club(members, "north")
    forged = Invitation.issue(Identity.ephemeral(), PROOF, "guest", may_serve=False)
    with pytest.raises(Refused, match=r"^[^\n]*this invitation is not from the founder of this swarm[^\n]*$"):
        async with swarm_client([token(forged, nodes)], str(target), "none") as client:
            await client.generate(PROMPT, max_new_tokens=2)


@pytest.mark.faults("sessions")
async def test_a_contradicted_node_logs_the_claim_and_serves_on(members, target, caplog):
    damaged, *_ = nodes = await club(members, "south", "north", "east")
    make_liar(damaged)
    with caplog.at_level(logging.WARNING, audit_reports.__name__):
        async with swarm_client([token(GUEST, nodes)], str(target), "none", audit=1.0) as client:
            await answer_at(client, damaged, nodes)
            await heard(client._shared.auditor)
    (claim,) = [record.getMessage() for record in caplog.records if record.name == audit_reports.__name__]
    assert claim.startswith("a client of guest claims that this node's results differ from those of two other pipelines")
    async with swarm_client([token(GUEST, nodes)], str(target), "none", trust=["south"]) as client:
        assert readers(await client.generate(PROMPT, max_new_tokens=2)) == [damaged.peer]
