"""Recording a model's answers, and fitting the draft cache's ranking to them."""

import json
from pathlib import Path

import pytest

from benchmarks.drafts import fit_ranking, record
from dsd_core.speculation.drafting.ranking import INITIAL_WEIGHTS
from dsd_engine.weights import toy_model
from testbed.emulation.recorded import read_recording


@pytest.mark.faults("benchmarks")
async def test_the_fit_favours_long_matches_in_a_text_that_repeats(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    answer = [7, 8, 9, 10, 11, 12] * 6
    said = {"prompt": [1, 2], "answer": answer, "top": [[token] for token in answer], "log_probs": [[-0.1]] * len(answer)}
    file = tmp_path / "answers.jsonl"
    file.write_text(json.dumps(said) + "\n")
    await fit_ranking.main(["--recorded", str(file), "--model", str(toy_model.TARGET)])
    weights = json.loads("{" + capsys.readouterr().out.rstrip(",\n") + "}")
    assert weights.keys() == INITIAL_WEIGHTS.keys()
    assert weights["match_16"] > 0 == weights["noise"]


@pytest.mark.faults("benchmarks")
async def test_a_recording_has_the_top_tokens_of_every_position(tmp_path: Path) -> None:
    questions, answers = tmp_path / "questions.jsonl", tmp_path / "answers.jsonl"
    questions.write_text('{"prompt": "What is 2 + 3?"}\n')
    await record.main(["--file", str(questions), "--out", str(answers), "--model", str(toy_model.TARGET), "--tokens", "12"])
    [trace] = read_recording(answers)
    assert trace.answer == tuple(verdict.top[0].token for verdict in trace.verdicts)
