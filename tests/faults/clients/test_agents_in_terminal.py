"""Claude Code, Codex CLI and opencode work in a terminal through `dsd launch`, with the shortest context that it accepts."""

import asyncio

import pytest
import pytest_asyncio

from dsd_launcher.agents import settings
from tests.faults.clients.interactive_agents import AGENTS, CLAUDE, CODEX, DELEGATE, REPORTED, TITLES, launched
from tests.faults.clients.isolated_gateway import scripted_gateway
from tests.faults.clients.scripted_model import Step, answer, first
from tests.faults.clients.test_coding_agents import ANSWER, QUESTION, claude, codex, opencode  # noqa: F401 (fixtures)
from tests.tiers import NOT_APPLICABLE

pytestmark = pytest.mark.faults("agents")

MARK, MARKED = "Leave a mark.", "The mark is made."
SING, VERSE = "Sing a song.", "Row your boat."
READ, LAST_LINE, IS_READ = "Read the log.", "End of the log", "The log has only numbers."
SUMMARY, GO_ON = "We have read a log of soundings.", "Let us go on."
FOLLOW_UP, RECALLED = "What did we do?", "I recall the soundings."
HESITATION_SECONDS = 3
LOG_TOKENS = {"claude": 26_000, "codex": 18_500, "opencode": 19_000}
"""The log length that takes each agent's prompt beyond the point at which it compacts, but not beyond the context."""


def script_for(agent):
    return [
        agent.run(MARK, "touch mark && echo marked $((6 * 7))", **agent.asking),
        answer("marked 42", MARKED),
        Step(SING, ["Here is my song.\n\n", f"{VERSE}\n\n"], is_first=True, is_endless=True),
        answer(QUESTION, ANSWER),
        *agent.delegation(),
        first(agent.run(READ, "cat log.txt", "read")),
        answer(LAST_LINE, IS_READ),
        first(answer(agent.compaction_cue, SUMMARY)),
        first(answer(SUMMARY, GO_ON)),
        answer(FOLLOW_UP, RECALLED),
        *TITLES,
    ]


@pytest.fixture(scope="module", params=AGENTS, ids=lambda agent: agent.name)
def agent(request):
    return request.param


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def gateway(agent, smollm2, quiet, tmp_path_factory):
    """Without speculation, the endless answer takes minutes to reach its token limit."""
    directory, context = tmp_path_factory.mktemp("model"), settings.AGENTS[agent.name].min_context
    async with scripted_gateway(script_for(agent), directory, context=context, options={"speculation": "off"}) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="session")
async def terminal(agent, gateway, request, tmp_path):
    async with launched(agent, request.getfixturevalue(agent.name), gateway, tmp_path) as opened:
        yield opened


def write_log(home, tokens):
    line = "0123456789" * 10 + "\n"  # Each character is a token.
    (home / "project" / "log.txt").write_text(line * (tokens // len(line)) + LAST_LINE)


async def test_a_command_runs_only_after_its_permission(agent, terminal, tmp_path):
    await terminal.submit(MARK)
    await terminal.shows(agent.permission_prompt)
    await asyncio.sleep(HESITATION_SECONDS)
    assert not (tmp_path / "project" / "mark").exists()
    await terminal.press("Enter")
    await terminal.shows(MARKED)
    assert (tmp_path / "project" / "mark").exists()


async def test_esc_cancels_the_request_and_the_next_turn_works(agent, gateway, terminal):
    await terminal.submit(SING)
    await terminal.shows(r"↓ [\d.]+k? tokens" if agent is CLAUDE else VERSE)  # Without animations it only counts them.
    await terminal.until(lambda: gateway.requests_in_flight() == 1)  # The title is done.
    finished = gateway.total("dsd_gateway_answers_total")
    await terminal.press(*agent.interrupt)
    await terminal.until(lambda: gateway.requests_in_flight() == 0)
    assert gateway.total("dsd_gateway_answers_total") == finished
    await terminal.hides(agent.busy)
    await terminal.submit(QUESTION)
    await terminal.shows(ANSWER)


async def test_a_subagent_reports_to_its_parent(agent, gateway, terminal):
    finished = gateway.total("dsd_gateway_answers_total")
    await terminal.submit(DELEGATE)
    if agent is CODEX:  # It reads the report in its next turn, after the title, two answers of its own and the subagent's.
        await terminal.until(lambda: gateway.total("dsd_gateway_answers_total") == finished + 4)
        await terminal.hides(agent.busy)
        await terminal.submit("Any news?")
    await terminal.shows(REPORTED)


async def test_a_nearly_full_context_is_compacted_unasked(agent, gateway, terminal, tmp_path):
    write_log(tmp_path, LOG_TOKENS[agent.name])
    await terminal.submit(READ)
    await terminal.shows(IS_READ)
    await terminal.hides(agent.busy)
    await terminal.submit(FOLLOW_UP)
    await terminal.shows(RECALLED)
    assert {status for _, status in gateway.statuses()} == {200}


async def test_a_conversation_goes_on_after_a_result_has_overflowed_the_context(agent, gateway, terminal, tmp_path):
    if agent is CLAUDE:
        pytest.skip(f"{NOT_APPLICABLE}Claude Code shortens so long an output, which then fits")
    write_log(tmp_path, LOG_TOKENS[agent.name] + 10_000)
    await terminal.submit(READ)
    if agent is CODEX:
        await terminal.shows("ran out of room")
        await terminal.submit("/compact")
        await terminal.shows("Context compacted")
    else:
        await terminal.shows(GO_ON)
    await terminal.hides(agent.busy)
    await terminal.submit(FOLLOW_UP)
    await terminal.shows(RECALLED)
    assert 400 in {status for _, status in gateway.statuses()}
