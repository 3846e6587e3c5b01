"""Grading completions, and the paired accuracy loss between two runs."""

import json
from pathlib import Path

import pytest

from dsd_client.cli.bench.intervals import PairedLoss
from dsd_client.cli.bench.questions import read_questions, synthetic_problems

GSM8K = {"question": "How many?", "answer": "999 + 1 = <<999+1=1000>>1,000\n#### 1,000"}
HUMAN_EVAL = {"task_id": "HumanEval/0", "prompt": "def one():\n    return", "entry_point": "one"}


def written(tmp_path: Path, *records: object) -> Path:
    path = tmp_path / "some.jsonl"
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def test_synthetic_problems_are_seeded_and_graded_by_their_final_number() -> None:
    texts = [[question.text for question in synthetic_problems(3, seed)] for seed in (5, 5, 6)]
    assert texts[0] == texts[1] != texts[2]
    [question] = synthetic_problems(1)
    assert len([number for number in range(-1, 101) if question.grader(f"It is\n#### {number}")]) == 1


@pytest.mark.parametrize(
    ("record", "text", "right"),
    [
        (GSM8K, " 999 + 1\n#### 1000", True),
        (GSM8K, "#### 1,000", True),
        (GSM8K, "#### 1", False),
        (GSM8K, "There are 1,000 of them.", True),
        ({"question": "How many?", "answer": 7}, "Not 7 but 17", False),
        ({"question": "Where?", "answer": "Paris"}, "It is **paris**.", True),
        ({"question": "Where?", "answer": "Paris"}, "Ask a Parisian.", False),
        ({"question": "Where?", "answer": "巴黎"}, "首都是巴黎。", True),
        ({"question": "Which?", "answer": "A"}, "B is a good choice", False),
        ({"raw": "Where?", "answer": ["New York", "NYC"]}, "In New\nYork", True),
        ({"messages": [{"role": "user", "content": "Which?"}], "answer": "C++"}, "Use C++.", True),
        (HUMAN_EVAL, " 1\n\nprint(", True),
        (HUMAN_EVAL, " )(\n\n", False),
    ],
)
def test_a_record_is_graded_by_its_answer(tmp_path: Path, record: dict[str, str], text: str, right: bool) -> None:
    [question] = read_questions(written(tmp_path, record))
    assert question.grader(text) is right


def test_paired_loss_counts_lost_and_gained_answers() -> None:
    before, after = [True] * 90 + [False] * 10, [True] * 86 + [False] * 13 + [True]
    loss = PairedLoss.between(before, after)
    assert loss == PairedLoss(count=100, lost=4, gained=1)
    assert loss.share == pytest.approx(0.03)


@pytest.mark.parametrize(
    "record", ["Why?", {"text": "Why?"}, {"prompt": "Why?"}, {"question": "Why?"}, {"turns": ["Why?", "So?"]}]
)
def test_a_prompt_is_a_users_message_unless_it_is_code_or_raw(tmp_path: Path, record: object) -> None:
    questions = read_questions(written(tmp_path, record, GSM8K, HUMAN_EVAL, {"raw": "Why?"}))
    assert [[message.text for message in each.messages] for each in questions] == [["Why?"], ["How many?"], [], []]
    assert questions[0].grader is None
