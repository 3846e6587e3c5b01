"""The comparison of exact and adaptive acceptance, with the embedded pair in place of real models."""

import json
from contextlib import closing
from itertools import product

import pytest

from benchmarks.emulation.verdicts import generate
from benchmarks.real_models import main
from benchmarks.real_models.grading import final_number
from benchmarks.real_models.intervals import accuracy_change, mean_interval
from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.quality_answers import Sampled, answer_all
from dsd_client.bench.acceptance_report import PairedLoss
from dsd_client.target_model import TargetModel
from dsd_core import embedded
from dsd_core.backends.find import find_model
from dsd_core.decoding.choice.acceptance import Exact
from dsd_core.decoding.choice.target import ChoiceRule

QUESTIONS = ("Question: Tom has 3 apples. He buys 4 more. How many apples does Tom have?\nAnswer:", "Question: Ann")


@pytest.mark.faults("benchmarks")
def test_rules_that_share_a_batch_do_not_change_each_others_answers():
    target = TargetModel.load(str(embedded.TARGET))
    models = find_model(str(embedded.TARGET)), find_model(str(embedded.DRAFTER))
    prompts = [Prompt("gsm8k", index, tuple(target.tokens(text))) for index, text in enumerate(QUESTIONS)]
    rules = {"exact": Exact(), "sampled": Sampled()}
    batched = list(answer_all(*models, prompts, rules, max_tokens=12, end_tokens=target.end_tokens))
    assert len(batched) == len(prompts)
    with closing(models[0].runtime().load(range(target.shape.num_layers))) as span:
        for answers, (name, temperature) in product(batched, (("exact", 0.0), ("sampled", 0.7))):
            prompt = answers[name].prompt
            [plain] = generate(span, [prompt.tokens], 12, target.end_tokens, 1, ChoiceRule(prompt.sampling(temperature)))
            assert answers[name].completion == plain.answer


@pytest.mark.faults("benchmarks")
async def test_every_rule_is_compared_with_exact_acceptance(tmp_path, capsys):
    (tmp_path / "test.jsonl").write_text("".join(json.dumps({"question": each, "answer": "7"}) + "\n" for each in QUESTIONS))
    files = map(str, ["--target", embedded.TARGET, "--drafter", embedded.DRAFTER, "--data", tmp_path])
    await main(["quality", *files, "--prompts", "2", "--tokens", "12"])
    exact, adaptive, sampled = (line for line in capsys.readouterr().out.splitlines() if line.startswith("gsm8k"))
    assert "0.0% not greedy" in exact
    assert "+0.000 to exact" in exact
    assert adaptive.startswith("gsm8k, adaptive: 2 answers")
    assert " 0.0% not greedy" not in sampled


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
