"""Grading completions, and the paired accuracy loss between two runs."""

import json
from pathlib import Path

import pytest

from dsd_client.bench.acceptance_report import PairedLoss
from dsd_client.bench.questions import read_eval_set, synthetic_problems

GSM8K = {"question": "How many?", "answer": "999 + 1 = <<999+1=1000>>1,000\n#### 1,000"}
HUMAN_EVAL = {"task_id": "HumanEval/0", "prompt": "def one():\n    return", "entry_point": "one"}


def written(tmp_path: Path, *records: object) -> Path:
    path = tmp_path / "some.jsonl"
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def test_synthetic_problems_are_seeded_and_graded_by_their_final_number() -> None:
    questions = synthetic_problems(3, seed=5)
    assert questions.prompts == synthetic_problems(3, seed=5).prompts != synthetic_problems(3, seed=6).prompts
    assert questions.right(questions.prompts, ["#### -1", "none", "#### 1000"]) == [False] * 3
    [prompt] = synthetic_problems(1).prompts
    judge = synthetic_problems(1).judges[prompt]
    assert [number for number in range(101) if judge(f"It is\n#### {number}")] != []


@pytest.mark.parametrize(
    ("record", "text", "right"),
    [
        (GSM8K, " 999 + 1\n#### 1000", True),
        (GSM8K, "#### 1,000", True),
        (GSM8K, "#### 1", False),
        (HUMAN_EVAL, " 1\n\nprint(", True),
        (HUMAN_EVAL, " )(\n\n", False),
    ],
)
def test_gsm8k_and_humaneval_records_are_graded(tmp_path: Path, record: dict[str, str], text: str, right: bool) -> None:
    questions = read_eval_set(written(tmp_path, record))
    assert questions.right(questions.prompts, [text]) == [right]
    assert questions.name == "some"


def test_a_set_with_a_bare_prompt_is_not_graded(tmp_path: Path) -> None:
    questions = read_eval_set(written(tmp_path, "once upon a time", HUMAN_EVAL))
    assert questions.right(questions.prompts, ["", ""]) is None


def test_paired_loss_counts_lost_and_gained_answers() -> None:
    before, after = [True] * 90 + [False] * 10, [True] * 86 + [False] * 13 + [True]
    loss = PairedLoss.between(before, after)
    assert loss == PairedLoss(count=100, lost=4, gained=1)
    assert loss.share == pytest.approx(0.03)
    assert loss.upper_bound == pytest.approx(0.03 + 1.645 * (5 - 9 / 100) ** 0.5 / 100)


def test_the_upper_bound_is_positive_when_no_answer_was_lost() -> None:
    assert PairedLoss(count=300, lost=0, gained=0).upper_bound == pytest.approx(0.01)


@pytest.mark.parametrize(
    "record", ["Why?", {"text": "Why?"}, {"prompt": "Why?"}, {"question": "Why?"}, {"turns": ["Why?", "So?"]}]
)
def test_a_prompt_that_cannot_be_graded_is_prose(tmp_path: Path, record: object) -> None:
    assert read_eval_set(written(tmp_path, GSM8K, record, HUMAN_EVAL)).prose == {"Why?"}
