"""A truncated conversation keeps hitting the prefix cache."""

import random
from itertools import accumulate, pairwise

import pytest

from dsd_client.chat.truncation import stable_cut
from dsd_client.gateway.engine.fim import fim_prompt
from dsd_client.processing.fim_tokens import detect_fim_tokens
from tests.client.gateway.scripted import CONTEXT

CHAT, RESPONSES = "/v1/chat/completions", "/v1/responses"


def questions(turn):
    return [{"role": "user", "content": f"{turn}: " + "7" * 90}], [{"role": "assistant", "content": "OK."}]


def tool_steps(turn):
    call = {"type": "function_call", "call_id": f"c{turn}", "name": "f", "arguments": "{}"}
    return [call, {"type": "function_call_output", "call_id": f"c{turn}", "output": f"{turn}: " + "7" * 50}], []


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(
    ("path", "turns"), [(CHAT, questions), pytest.param(RESPONSES, tool_steps, marks=pytest.mark.faults("clients"))]
)
async def test_most_prompt_tokens_are_cached_over_20_turns_beyond_the_contexts_end(scripted, path, turns):
    history = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Count."}]
    history += [message for turn in range(25) for part in turns(turn) for message in part]
    name, field = ("prompt", "messages") if path == CHAT else ("input", "input")
    await scripted.post(path, 400, **{field: history})
    counts = []
    for turn in range(25, 46):
        asked, answered = turns(turn)
        body = {field: [*history, *asked], "truncation": "auto", "max_tokens": 1 + turn % 2}
        usage = (await scripted.post(path, **body))["usage"]
        counts.append((usage[f"{name}_tokens_details"]["cached_tokens"], usage[f"{name}_tokens"]))
        history += [*asked, *answered]
    cached, prompts = zip(*counts[1:], strict=True)
    assert sum(cached) >= 0.7 * sum(prompts), counts
    assert CONTEXT // 3 < min(prompts) <= max(prompts) < CONTEXT


@pytest.mark.parametrize("seed", range(20))
def test_a_cut_moves_only_forwards_in_large_steps_and_keeps_enough(seed):
    chance, room = random.Random(seed), 10_000
    ends = list(accumulate((chance.choice([20, 100, 400]) for _ in range(600)), initial=0))
    step, cuts = chance.randrange(1, 3 * room), []
    for count, total in enumerate(ends[1:], start=1):
        fitting = next(index for index, offset in enumerate(ends) if total - offset <= room)
        cuts.append(stable_cut(ends[:count], total, fitting, step=step, max_share=0.6))
        assert 0.4 * (total - ends[fitting]) <= total - ends[cuts[-1]] <= room
    assert all(before <= after for before, after in pairwise(cuts))
    assert len(set(cuts)) <= 2 + ends[-1] / (0.28 * room)


def test_a_long_document_that_fits_is_not_dropped_to_reach_a_cut():
    assert stable_cut([0, 500, 9000], 9100, 1, step=1000, max_share=0.6) == 1


def test_an_infills_files_rarely_change_while_the_text_at_the_cursor_grows(scripted):
    target = scripted.client.target
    fim, files = detect_fim_tokens(target.tokenizer), [(f"{number}.py", "7" * 10) for number in range(100)]
    prompts = [fim_prompt(fim, target, "7" * length, "", files, 1000)[0] for length in range(0, 200, 10)]
    assert all(500 < len(prompt) <= 1000 for prompt in prompts)
    assert len({tuple(prompt[:30]) for prompt in prompts}) <= 3
