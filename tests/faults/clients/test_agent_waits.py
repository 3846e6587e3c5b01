"""The coding agents outwait a long queue, and do not send their requests again. They wait together, in real time."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from dsd_client.gateway.config import AdmissionConfig
from tests.faults.clients.interactive_agents import AGENTS, CLAUDE, DELEGATE, REPORTED, TITLES, launched
from tests.faults.clients.isolated_gateway import scripted_gateway
from tests.faults.clients.scripted_model import answer
from tests.faults.clients.test_coding_agents import ANSWER, QUESTION, claude, codex, opencode  # noqa: F401 (fixtures)

pytestmark = [pytest.mark.usefixtures("smollm2", "quiet"), pytest.mark.faults("agents")]

WAIT_SECONDS = 12 * 60
ABANDONED = 1
"""Codex gives up on its title, and does not ask again."""


def unanswered(gateway):
    """Return how many streams have opened and not finished. One that an agent has dropped and sent again counts twice."""
    requests = [sample for sample in gateway.samples("dsd_gateway_requests_total") if sample.labels["path"] != "/v1/models"]
    return sum(sample.value for sample in requests) - gateway.total("dsd_gateway_answers_total")


@pytest.mark.waits
async def test_agents_and_a_subagent_are_answered_after_twelve_minutes_in_the_queue(request, tmp_path):
    """The test takes the gateway's only slot, as another user's long answer would. Claude Code times its subagents apart."""
    programs = {agent.name: request.getfixturevalue(agent.name) for agent in AGENTS}
    script = [answer(QUESTION, ANSWER), *CLAUDE.delegation(), *TITLES]
    async with scripted_gateway(script, tmp_path, admission=AdmissionConfig(running=1)) as gateway, AsyncExitStack() as stack:
        parent, *askers = [
            await stack.enter_async_context(launched(agent, programs[agent.name], gateway, tmp_path / f"home{index}"))
            for index, agent in enumerate([CLAUDE, *AGENTS])
        ]
        admission, sender = gateway.gateway.admission, gateway.gateway.config.keys.caller(gateway.gateway.config.api_key)

        async def occupy_the_slot():
            async with admission.turn(sender=sender):
                for terminal in askers:
                    await terminal.submit(QUESTION)
                # Each asker has a question and a title queued, and the parent its next request and its subagent's.
                queued = 2 * len(askers) + 2
                await parent.until(lambda: unanswered(gateway) == queued and gateway.total("dsd_gateway_answers_total") == 2)
                await asyncio.sleep(WAIT_SECONDS)
                assert gateway.total("dsd_gateway_answers_total") == 2
                assert unanswered(gateway) == queued
                assert gateway.requests_in_flight() == queued - ABANDONED

        async with admission.turn(sender=sender):  # This queues the occupant behind the parent's first request and its title.
            await parent.submit(DELEGATE)
            await parent.until(lambda: gateway.requests_in_flight() == 2)
            occupant = asyncio.create_task(occupy_the_slot())
        await occupant

        for terminal in askers:
            await terminal.shows(ANSWER)
        await parent.shows(REPORTED)
        await parent.until(lambda: gateway.requests_in_flight() == 0)
        assert unanswered(gateway) == ABANDONED
