"""An agent's long conversation beside a second user's chat, through `dsd up` with default flags and models of true size."""

import asyncio

import pytest

from testbed.emulation.virtual_gpu.card import GIB, MIB
from testbed.emulation.virtual_gpu.machine import pc
from testbed.emulation.virtual_gpu.swarm import POLL_SECONDS, START_SECONDS, Conversation, dsd_up
from tests.scale import count

pytestmark = pytest.mark.rotating

TURNS, FINAL_TOKENS = count(6, 6, 30), count(16_000, 16_000, 80_000)
ANSWER_TOKENS, CHAT_TOKENS = 16, 30
TEMPLATE_TOKENS = 64
"""More than a template adds to a turn."""
DECODE_ROWS = 512
"""More than the rows of two answers with their drafts, and less than a third of an agent's turn."""
TOOLS = [{"type": "function", "function": {"name": "run", "parameters": {"properties": {"command": {"type": "string"}}}}}]


async def context_of_all(members):
    """Return the context once it is the default's. Two machines may serve a shorter one until they make room for the third."""
    async with asyncio.timeout(START_SECONDS):
        while (context := await members[0].context_length()) < 32_768:  # noqa: ASYNC110 (another process)
            await asyncio.sleep(POLL_SECONDS)
    return context


@pytest.mark.parametrize(
    ("name", "cards"),
    [("Qwen3-30B-A3B", (16, 16)), ("Llama-3.3-70B", (24, 24, 24)), ("gpt-oss-120B", (24, 24, 24))],
    ids=["qwen", "llama", "gpt-oss"],
)
async def test_no_request_fails_and_nothing_is_prefilled_twice(rig, name, cards):
    machines = [rig.machine(pc(gib)) for gib in cards]
    async with dsd_up(rig, rig.model(name), machines) as members:
        agent, chat = Conversation(members[0].url, "agent"), Conversation(members[-1].url, "chat")
        context = await context_of_all(members)
        final_tokens = min(FINAL_TOKENS, context - ANSWER_TOKENS - TEMPLATE_TOKENS)
        lengths = [0, 0]
        for turns_left in range(TURNS, 0, -1):
            for machine in machines:
                machine.card.reset_counts()
            turns = await asyncio.gather(
                agent.turn((final_tokens - lengths[0]) // turns_left, ANSWER_TOKENS, tools=TOOLS, temperature=1),
                chat.turn(CHAT_TOKENS, ANSWER_TOKENS),
            )
            new_tokens = sum(turn.prompt_tokens for turn in turns) - sum(lengths)
            counts = [machine.card.counts() for machine in machines]
            print(
                f"{turns[0].prompt_tokens} of {context} tokens, {new_tokens} new; rows {[each.rows for each in counts]};",
                f"KV MiB up {[each.up.kv.nbytes // MIB for each in counts]},",
                f"down {[each.down.kv.nbytes // MIB for each in counts]};",
                f"host {sum(member.host_bytes for member in members) / GIB:.1f} GiB",
            )
            for turn, length in zip(turns, lengths, strict=True):
                assert turn.completion_tokens == ANSWER_TOKENS
                assert turn.cached_tokens >= length - TEMPLATE_TOKENS
            assert new_tokens - 2 * ANSWER_TOKENS <= max(each.rows for each in counts) <= new_tokens + DECODE_ROWS
            assert not any(each.failed_allocations for each in counts)
            lengths = [turn.prompt_tokens for turn in turns]
        assert lengths[0] >= final_tokens
        assert not any("Traceback" in member.log for member in members)
