"""The comparison of exact and adaptive acceptance, with the embedded pair in place of real models."""

import json

import numpy as np
import pytest

from benchmarks.real_models import main
from benchmarks.real_models.adaptive_answers import Fly, _Answer
from benchmarks.real_models.grading import final_number
from benchmarks.real_models.intervals import accuracy_change, mean_interval
from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.recording import read_recording
from dsd_client.bench.acceptance_report import PairedLoss
from dsd_core import embedded

QUESTIONS = ("Question: Tom has 3 apples. He buys 4 more. How many apples does Tom have?\nAnswer:", "Question: Ann")


async def test_batched_answers_equal_plain_decoding_and_resume(tmp_path, capsys):
    (tmp_path / "test.jsonl").write_text("".join(json.dumps({"question": each, "answer": "7"}) + "\n" for each in QUESTIONS))
    files = map(str, ["--target", embedded.TARGET, "--drafter", embedded.DRAFTER, "--data", tmp_path, "--out", tmp_path])
    options = [*files, "--prompts", "2", "--tokens", "12", "--settings", "gpu", "--datasets", "gsm8k", "--temperatures", "0"]
    for steps in (["record"], ["adaptive", "record"], ["adaptive"]):
        await main([*steps, *options])
    plain, batched = (next(tmp_path.glob(f"*{name}.jsonl")) for name in ("recording", "exact"))
    assert {each.answer for each in read_recording(batched)} == {each.answer for each in read_recording(plain)}
    assert len(batched.read_text().splitlines()) == 2
    assert capsys.readouterr().out.count("times as fast (95 % interval") == 2


@pytest.mark.faults("benchmarks")
async def test_rules_that_share_a_batch_do_not_change_each_others_answers(tmp_path):
    (tmp_path / "test.jsonl").write_text("".join(json.dumps({"question": each, "answer": "7"}) + "\n" for each in QUESTIONS))
    files = map(str, ["--target", embedded.TARGET, "--drafter", embedded.DRAFTER, "--data", tmp_path, "--out", tmp_path])
    options = [*files, "--prompts", "2", "--tokens", "24", "--datasets", "gsm8k"]
    await main(["record", *options])
    await main(["adaptive", "record", "accuracy", "--rules", "adaptive,fly,sampled", *options])
    plain = read_recording(next(tmp_path.glob("*recording.jsonl")))
    for rule, temperature in (("exact", 0.0), ("sampled", 0.7)):
        batched = read_recording(next(tmp_path.glob(f"*{rule}.jsonl")))
        assert {each.answer for each in batched} == {each.answer for each in plain if each.temperature == temperature}


@pytest.mark.parametrize(("lead", "matches", "committed"), [(0.5, 6, 2), (0.5, 5, 1), (6.0, 6, 1)])
def test_fly_accepts_a_mismatch_only_if_the_target_is_unsure_and_the_whole_window_matches(lead, matches, committed):
    def logits(best, lead=9.0):
        return np.where(np.arange(32) == best, lead, -0.01 * np.arange(32)).astype(np.float32)

    computed = {(9,): [logits(1, lead), logits(2)]}
    for position in range(6):
        computed[9, 2, *[3] * position] = [logits(3 if position < matches else 4), logits(3)]
    answer = _Answer(Prompt("gsm8k", 0, (9,)), Fly(), 1, frozenset())
    answer.advance(computed)
    assert answer.recorded.answer == (committed,)


@pytest.mark.parametrize(("count", "quantile"), [(4, 3.182), (10, 2.262), (40, 2.023)])
def test_intervals_match_the_table_of_students_t(count, quantile):
    _, _, high = mean_interval([-1.0, 1.0] * (count // 2))
    assert high == pytest.approx(quantile / (count - 1) ** 0.5, rel=0.005)


@pytest.mark.parametrize(
    ("text", "number"),
    [("So $1,200.00.", 1200), ("$\\boxed{20.5}$ in 2 days", 20.5), ("#### -3", -3), ("9-4", 4), ("The answer is", None)],
)
def test_the_final_number_is_extracted_from_an_answer(text, number):
    assert final_number(text) == number


def test_the_interval_is_not_empty_without_discordant_pairs():
    assert accuracy_change(PairedLoss(100, 0, 0)) == pytest.approx((0, -0.027, 0.027), abs=1e-3)
    assert accuracy_change(PairedLoss(100, 12, 8)) == pytest.approx((-0.04, -0.129, 0.051), abs=1e-3)
