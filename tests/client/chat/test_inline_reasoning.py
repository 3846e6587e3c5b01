"""A closed block at the start of an earlier answer is its reasoning."""

import pytest

from dsd_client.chat.request import split_inline_reasoning
from dsd_engine.chat.reasoning_formats import REASONING_TAGS

THINK = REASONING_TAGS["<think>"]


def answer(content, reasoning=None):
    return {"role": "assistant", "content": content} | ({"reasoning_content": reasoning} if reasoning else {})


@pytest.mark.parametrize("tags", dict.fromkeys(REASONING_TAGS.values()), ids=lambda tags: tags.opens)
def test_the_models_own_tags_and_those_of_apps_are_read(tags):
    own = f"{tags.opens}Hm.{tags.closes}{tags.content}Ida.{tags.content_closes}"
    for content in own, "\n<think>\nHm.\n</think>\n\nIda.":
        assert split_inline_reasoning(answer(content), tags) == answer("Ida.", "Hm.")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (answer("<think>\n\n</think>\n\nIda."), answer("Ida.")),
        (answer("<think>Hm.</think>Ida.", "Hm.\n"), answer("Ida.", "Hm.")),
        (answer("<think>So.</think>Write </think>.", "Hm."), answer("Write </think>.", "Hm.\nSo.")),
    ],
)
def test_no_reasoning_is_lost_or_doubled(given, expected):
    assert split_inline_reasoning(given, THINK) == expected


@pytest.mark.parametrize(
    "message", [answer("Write <think>a</think>."), answer("<think>open"), {"role": "user", "content": "<think>a</think>b"}]
)
def test_other_text_stays(message):
    assert split_inline_reasoning(message, THINK) == message
