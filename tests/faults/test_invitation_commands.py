"""`dsd-node invite` and `revoke` with whole processes on loopback, also in a swarm that an earlier release has founded."""

import asyncio
import json
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio

from dsd_core.network.joining.last_swarm import LastSwarm
from testbed.machines.nodes import node_command, run
from tests.conftest import eventually

pytestmark = pytest.mark.faults("commands")

MODEL = ("--model", "dsd-embedded:F16", "--layers", "0:8")
GENERATE = ("dsd_client", "generate", "--json", "--data-dir", "client", "--max-new-tokens", "4", "--timeout", "5", "Hello")


class Club:
    def __init__(self, directory, stack):
        self.directory = directory
        self._stack = stack

    async def start(self, name, *options, **source):
        """Return a node that serves, and its ready message."""
        node = await self._stack.enter_async_context(run(self.directory / name, *node_command(*MODEL, *options), **source))
        return node, await node.result()

    async def command(self, name, *words):
        """Return the exit code, stdout and the lines of stderr."""
        async with run(self.directory / name, *words) as program, asyncio.timeout(120):
            stdout, _ = await program.process.communicate()
            return program.process.returncode, stdout.decode(), program.log.splitlines()

    async def as_founder(self, *words):
        code, stdout, log = await self.command("founder's terminal", "dsd_node", *words, "--data-dir", "../founder/node")
        assert code == 0, log
        return stdout

    async def invite(self, *words):
        return json.loads(await self.as_founder("invite", *words, "--json"))["join"]

    async def readers(self, name, join):
        code, stdout, log = await self.command(name, *GENERATE, "--join", join)
        assert code == 0, log
        return [node["invitation"] for node in json.loads(stdout)["stats"].get("seen_by", ())]

    async def founder_knows(self, count):
        saved = LastSwarm(self.directory / "founder" / "node")
        await eventually(lambda: (token := saved.read()) and len({peer for _, peer in token.seeds}) == count, 60)


@pytest_asyncio.fixture(loop_scope="session")
async def club(tmp_path):
    async with AsyncExitStack() as stack:
        yield Club(tmp_path, stack)


async def test_joining_and_revoking_work_while_the_founders_node_is_off(club):
    founder, _ = await club.start("founder", "--private")
    await club.founder_knows(1)
    await club.start("east", "--join", await club.invite("east", "--serve"))
    await club.founder_knows(2)
    founder.process.kill()
    guest = await club.invite("guest")
    south, _ = await club.start("south", "--join", invitation := await club.invite("south", "--serve"))

    code, _, log = await club.command("guest", *node_command("--join", guest))
    assert (code, len(log)) == (2, 1)
    assert "the invitation of guest is for using the swarm, not for running a node" in log[0]

    assert "the swarm has been told" in await club.as_founder("revoke", "south")
    assert await asyncio.wait_for(south.process.wait(), 60) == 2
    assert "the founder has revoked the invitation of south" in south.log.splitlines()[-1]
    assert await club.readers("guest", guest) == ["east"]
    for words, expected in ((node_command(*MODEL), 2), (GENERATE, 4)):
        code, _, log = await club.command("south's new machine", *words, "--join", invitation)
        assert code == expected, log
        assert "the founder has revoked the invitation of south" in log[-1]

    code, _, log = await club.command("east's terminal", "dsd_node", "invite", "west", "--data-dir", "../east/node")
    assert (code, len(log)) == (2, 1)
    assert "only the machine that created a private swarm can invite" in log[0]


@pytest.mark.usefixtures("wheel")
@pytest.mark.parametrize("released", ["5111c3e3"], indirect=True)
async def test_an_earlier_releases_swarm_gets_invitations_and_its_token_works_until_it_is_retired(club, released):
    founder, ready = await club.start("founder", "--private", source=released)
    await club.founder_knows(1)
    founder.process.kill()
    await founder.process.wait()
    await club.start("founder", "--private", "--listen", ready["address"])
    _, old = await club.start("member", "--join", ready["join"])
    invitation = await club.invite("east", "--serve")
    await club.as_founder("invite", "guest")
    await club.as_founder("revoke", "guest")
    await club.readers("client", ready["join"])
    code, stdout, log = await club.command("east", *GENERATE, "--join", invitation, "--trust", old["peer_id"])
    assert code == 0, log
    assert [node["peer_id"] for node in json.loads(stdout)["stats"]["seen_by"]] == [old["peer_id"]]

    await club.as_founder("revoke", "--shared")
    assert await club.readers("east", invitation) == ["founder"]
    code, _, log = await club.command("latecomer", *GENERATE, *MODEL[:2], "--join", ready["join"])
    assert code != 0
    assert "the founder has retired this swarm's shared code" in log[-1]


async def test_a_node_joins_through_a_paused_founder_and_is_named_before_it_is_expelled(club):
    founder, ready = await club.start("founder", "--private", "--pause-dir", str(club.directory))
    (club.directory / "pause").touch()
    await eventually(lambda: "draining" in founder.log, 60)
    await club.start("attic", "--join", ready["join"], "--name", "attic")
    code, stdout, log = await club.command("client", *GENERATE, "--join", ready["join"])
    assert code == 0, log
    assert [node["name"] for node in json.loads(stdout)["stats"]["seen_by"]] == ["attic"]

    code, stdout, log = await club.command("terminal", "dsd_node", "revoke", "--shared", "--data-dir", "../founder/node")
    assert (code, stdout.startswith("revoked: the shared code; the swarm has been told")) == (0, True)
    assert "retiring the shared code expels attic;" in log[0]
