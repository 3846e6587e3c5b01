"""The comparison of exact and adaptive acceptance, with the embedded pair in place of real models."""

import json
import math
import re
from contextlib import closing
from itertools import islice, product

import numpy as np
import pytest

from benchmarks.real_models import main
from benchmarks.real_models.answers import translator_of
from benchmarks.real_models.divergence import quantised_divergence, relaxed_divergence
from benchmarks.real_models.intervals import accuracy_change, mean_interval, ratio_of_means, ratio_of_rates
from benchmarks.real_models.model_files import Pair
from benchmarks.real_models.prompts import Prompt, read_texts
from benchmarks.real_models.quality import load_batched, load_whole
from benchmarks.real_models.quality_answers import Answer
from benchmarks.real_models.quality_batch import Batcher
from benchmarks.real_models.recorded_drafters import TranslatedDrafter
from benchmarks.real_models.recording import Position, Recording, finish_all
from benchmarks.real_models.replay import replayed_seconds
from dsd_client.cli.bench.grading import final_number
from dsd_client.cli.bench.intervals import PairedLoss
from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.session.token_classes import token_texts
from dsd_core.speculation.acceptance.acceptance import Exact
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.drafters.local import load_drafter
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.weights import toy_model
from testbed.emulation.verdicts import generate
from tests.client.swarm.drafters.test_translated_drafter import foreign  # noqa: F401

QUESTIONS = ("Question: Tom has 3 apples. He buys 4 more. How many apples does Tom have?\nAnswer:", "Question: Ann")
MATH = "--dataset gsm8k --tolerances 0.5,1,2"
PAIR = Pair(str(toy_model.TARGET), str(toy_model.DRAFTER))


def new_groups(*temperatures):
    target = TargetModel.load(PAIR.target)
    texts = token_texts(target.tokenizer, target.shape.vocab_size)
    prompts = [Prompt("gsm8k", index, tuple(target.tokens(text))) for index, text in enumerate(QUESTIONS)]
    return [
        [Answer(prompt, Exact(), each, PAIR, Zones(texts, prompt.tokens), target, 12) for each in temperatures]
        for prompt in prompts
    ]


def run(groups, path, passes=None):
    """Return the number of positions for which the target computed logits."""
    asked = []

    def load(name):
        span = load_whole(name)
        if name == PAIR.target:
            compute = span.compute
            span.compute = lambda batch: asked.extend(len(rows.asked) for rows in batch) or compute(batch)
        return span

    with closing(Recording(path)) as recording, closing(finish_all(load, groups, recording)) as progress:
        list(islice(progress, passes))
    return sum(asked[1:])  # The first is the prefix that all prompts share.


@pytest.mark.faults("benchmarks")
def test_rules_that_share_a_batch_do_not_change_each_others_answers(tmp_path):
    groups, ends = new_groups(0.0, 0.7), TargetModel.load(PAIR.target).end_tokens
    run(groups, tmp_path / "recording")
    with closing(load_whole(PAIR.target)) as span:
        for answers, (number, temperature) in product(groups, enumerate((0.0, 0.7))):
            prompt = answers[number].prompt
            [plain] = generate(span, [prompt.tokens], 12, ends, 1, ChoiceRule(prompt.sampling(temperature)))
            assert answers[number].completion == plain.answer


@pytest.mark.faults("benchmarks")
def test_no_position_is_computed_twice_by_a_pair_or_by_a_resumed_run(tmp_path):
    whole, resumed = new_groups(0.0), new_groups(0.0, 0.0)
    assert run(whole, tmp_path / "whole") == 24
    before = run(new_groups(0.0, 0.0), tmp_path / "resumed", passes=5)
    assert 0 < before < 24
    assert run(resumed, tmp_path / "resumed") == 24 - before
    assert [answers[1].tokens for answers in resumed] == [answers[0].tokens for answers in whole]


@pytest.mark.faults("benchmarks")
@pytest.mark.filterwarnings("ignore:torch.quantize_per_tensor")
@pytest.mark.parametrize("precision", ["int8", "bf16"])
def test_the_batched_llama_gives_nearly_the_same_distribution_on_every_branch(tmp_path, precision):
    from transformers import LlamaConfig, LlamaForCausalLM, set_seed

    set_seed(0)
    sizes = {"vocab_size": 64, "hidden_size": 128, "intermediate_size": 192, "num_hidden_layers": 2}
    config = LlamaConfig(**sizes, num_attention_heads=4, num_key_value_heads=2, initializer_range=0.1)
    LlamaForCausalLM(config).save_pretrained(tmp_path)
    trunk = tuple(range(3, 30))

    def log_probs(model):
        batcher = Batcher(model, trunk[:3])
        trees = [batcher.open(300), batcher.open(300)]
        for tree, prefix in product(trees, (trunk[:9], trunk * 6, trunk[:12] + trunk[2:6])):
            tree.request(prefix)
        while trees[-1].pending:
            batcher.step(trees)
        assert len(trees[-1].logits) == 3
        return [each - np.logaddexp.reduce(each) for each in trees[-1].logits.values()]

    whole, batched = load_whole(str(tmp_path)), load_batched(str(tmp_path), precision)
    for exact, rounded in zip(log_probs(whole), log_probs(batched), strict=True):
        assert np.exp(exact) @ (exact - rounded) < 0.02


def test_a_replay_is_faster_than_plain_decoding_only_if_the_drafts_are_right():
    def tpot_ms(draft, mode):
        return 1000 * replayed_seconds([7] * 48, [(DraftedToken(draft, 0.9),)] * 48, mode) / 47

    plain = tpot_ms(7, "off")
    assert plain == pytest.approx(54 + 3 * 25, rel=0.02), "a pass, and three hops between homes"
    for mode in ("blocking", "chains", "default"):
        assert 3 * tpot_ms(7, mode) < plain <= tpot_ms(8, mode)


def position(*probabilities):
    return Position(None, dict(enumerate(map(math.log, probabilities))))


def test_the_estimated_divergence_is_that_of_a_known_shift():
    """A drafter that always pushes token 1 within one nat makes its odds e times as large, as this quantised model does."""

    def commit(said, shortlist):
        scores = {each.token: each.score for each in said.top}
        return int(shortlist.tokens[0]) if said.top[0].score - scores[shortlist.tokens[0]] <= 1 else said.choice

    pushed, even = math.e / (1 + math.e), position(0.5, 0.5)
    known = pushed * math.log(2 * pushed) + (1 - pushed) * math.log(2 - 2 * pushed)
    chance = np.random.default_rng(0)
    estimates = [relaxed_divergence(even, position(1e-9, 1).log_probs, 1.0, 1.0, commit, chance) for _ in range(8)]
    assert np.mean(estimates) == pytest.approx(known, rel=0.15)
    assert quantised_divergence(even, position(1, math.exp(0.5)), 0.5) == pytest.approx(known)


def test_a_ratio_of_means_is_as_uncertain_as_the_pairs_differ():
    assert ratio_of_means([2, 4, 20], [1, 2, 10]) == pytest.approx((2, 2, 2))
    # Without one pair, the ratio is 7/6 or 5/6. The jackknife's standard error is sqrt(3) times half their distance.
    margin = 3.18 * math.sqrt(3) * math.log(7 / 5) / 2
    assert ratio_of_means([1, 3] * 2, [2] * 4) == pytest.approx((1, math.exp(-margin), math.exp(margin)))
    normal = [each / 2 for each in mean_interval([1, 3] * 200)]
    assert ratio_of_means([1, 3] * 200, [2] * 400) == pytest.approx(normal, abs=0.005)


def test_a_ratio_of_rates_is_uncertain_only_if_the_rates_differ():
    assert ratio_of_rates([(4, 1), (40, 10), (8, 2)], [(6, 3), (2, 1), (10, 5)]) == pytest.approx((2, 2, 2))
    assert ratio_of_rates([(1, 1), (3, 1)] * 2, [(2, 1)] * 4) == pytest.approx(ratio_of_means([1, 3] * 2, [2] * 4))


@pytest.mark.faults("benchmarks")
def test_a_row_that_was_computed_without_logits_can_still_be_asked_for():
    with closing(load_whole(PAIR.target)) as span:
        batcher = Batcher(span, ())
        late, fresh = batcher.open(8), batcher.open(8)
        for tree, prefix in ((late, (5, 6, 7)), (late, (5, 6)), (fresh, (5, 6))):
            tree.request(prefix)
            batcher.step([tree])
        assert late.logits[5, 6] == pytest.approx(fresh.logits[5, 6], abs=1e-3)


@pytest.mark.faults("benchmarks")
def test_a_recorded_translation_drafts_what_a_clients_drafter_does(target, foreign, tmp_path):  # noqa: F811
    model, pair = TargetModel.load(str(target)), Pair(str(target), str(foreign))
    prompt = Prompt("mt_bench", 0, tuple(model.tokens("One day, the cat")))
    rule, zones = ChoiceRule(prompt.sampling(0.7)), Zones(token_texts(model.tokenizer, model.shape.vocab_size), prompt.tokens)
    recorded = TranslatedDrafter(translator_of(pair.drafter, model), rule, 1)
    answer = Answer(prompt, Exact(), 0.7, pair, zones, model, 40, recorded)
    run([[answer]], tmp_path / "recording")

    with closing(ComputeThread("drafter")) as thread:
        source = load_drafter(pair.drafter, model.tokenizer, model.shape.vocab_size, thread)
        with closing(source), closing(source.make(rule, 99)) as drafter:
            trunks = [answer.tokens[:length] for length in range(len(prompt.tokens), len(answer.tokens))]
            live = [drafter.propose(Contexts.after(*trunk), steps=1, candidates=1)[0][0][0] for trunk in trunks]
    assert len(live) == 40
    assert [each.token for [each] in answer.drafts] == [each.token for each in live]
    assert [each.confidence for [each] in answer.drafts] == pytest.approx([each.confidence for each in live], abs=0.01)


@pytest.mark.faults("benchmarks")
async def test_chat_is_replayed_with_chains_of_a_translated_drafter(target, foreign, tmp_path, capsys):  # noqa: F811
    (tmp_path / "mt_bench.jsonl").write_text("".join(json.dumps({"turns": [each]}) + "\n" for each in ("One day", "The cat")))
    files = ["--target", str(target), "--drafters", str(foreign), "--data", str(tmp_path), "--out", str(tmp_path)]
    sizes = "--first 1 --prompts 2 --tokens 20 --tolerances 2 --quantised-prompts 0"
    await main(["answers", *files, "--dataset", "mt_bench", "--chains", *sizes.split()])
    printed = capsys.readouterr().out
    assert [printed.count(each) for each in ("blocking:", "chains:", "default:", "KL per token", "correct")] == [2, 2, 0, 1, 0]


@pytest.mark.faults("benchmarks")
async def test_each_tolerance_is_paired_with_the_exact_answers(tmp_path, capsys):
    questions = *QUESTIONS, "Question: Ben"  # An interval needs three.
    (tmp_path / "test.jsonl").write_text("".join(json.dumps({"question": each, "answer": "7"}) + "\n" for each in questions))
    files = ["--target", PAIR.target, "--drafters", PAIR.drafter, "--data", str(tmp_path), "--out", str(tmp_path)]
    await main(["answers", *files, "--first", "1", "--prompts", "3", "--tokens", "20", *MATH.split()])
    printed = capsys.readouterr().out
    exact = printed.partition("tolerance 0.5")[0]
    assert "1.000 (1.000 to 1.000) times the exact length; 0.0% relaxed" in exact
    assert exact.count("1.000 (1.000 to 1.000) per answer") == 2
    assert exact.count("1.000 (1.000 to 1.000) times the exact speed on the same text") == 2
    assert printed.count("KL per token") == 3


@pytest.mark.faults("benchmarks")
async def test_only_accuracy_grades_the_answers_without_replays_or_divergences(tmp_path, capsys):
    (tmp_path / "test.jsonl").write_text("".join(json.dumps({"question": each, "answer": "7"}) + "\n" for each in QUESTIONS))
    files = ["--target", PAIR.target, "--drafters", PAIR.drafter, "--data", str(tmp_path), "--out", str(tmp_path)]
    sizes = "--dataset gsm8k --first 1 --prompts 2 --tokens 12"
    await main(["answers", *files, *sizes.split(), "--only-accuracy"])
    printed = capsys.readouterr().out
    assert "correct" in printed
    assert [printed.count(each) for each in ("blocking:", "KL per token")] == [0, 0]


@pytest.mark.faults("benchmarks")
@pytest.mark.usefixtures("random_text_is_prose")
async def test_prose_is_measured_beside_quantisation_and_resumes_when_the_time_was_up(tmp_path, capsys, monkeypatch):
    target, unquantised, drafter = f"{toy_model.TARGET_NAME}:Q8_0", PAIR.target, PAIR.drafter
    command = ["answers", "--target", target, "--unquantised", unquantised, "--drafters", drafter, "--out", str(tmp_path)]
    command += ["--prompts", "3", "--tokens", "32", "--tolerances", "20", "--chains"]
    await main([*command, "--minutes", "0"])
    interrupted = capsys.readouterr()
    assert not interrupted.out
    assert "run the same command again" in interrupted.err

    await main(command)
    printed = capsys.readouterr().out
    exact, relaxed = map(float, re.findall(r"blocking: .*; (\S+) \(.*\) times the exact speed on the same text", printed))
    assert exact == 1 < relaxed
    rule, same_positions, quantising = map(float, re.findall(r"KL per token (\S+)", printed))
    assert rule == same_positions > quantising > 0

    monkeypatch.setattr("benchmarks.real_models.answers.load_whole", None)
    await main(command)
    assert capsys.readouterr().out == printed, "and no model was loaded"


def test_the_prose_prompts_need_no_download_and_all_differ(tmp_path):
    prompts = read_texts(tmp_path, "prose")
    assert len(set(prompts)) == len(prompts) >= 48


@pytest.mark.faults("benchmarks")
async def test_completions_are_not_run_unless_asked_for(tmp_path, capsys, monkeypatch):
    ran = []
    monkeypatch.setattr("benchmarks.real_models.quality.require_sandbox", lambda: None)
    monkeypatch.setattr("benchmarks.real_models.quality.passes_tests", lambda *given: ran.append(given) or True)
    (tmp_path / "humaneval.jsonl").write_text(json.dumps({"prompt": QUESTIONS[0]}))
    files = ["--target", PAIR.target, "--drafter", PAIR.drafter, "--data", str(tmp_path), "--out", str(tmp_path)]
    command = ["quality", *files, "--prompts", "1", "--datasets", "humaneval", "--rules", "adaptive"]
    await main(command)
    assert not ran
    await main([*command, "--execute"])
    assert "1 correct" in capsys.readouterr().out


@pytest.mark.faults("benchmarks")
async def test_every_rule_is_compared_with_exact_acceptance(tmp_path, capsys):
    (tmp_path / "test.jsonl").write_text("".join(json.dumps({"question": each, "answer": "7"}) + "\n" for each in QUESTIONS))
    files = map(str, ["--target", toy_model.TARGET, "--drafter", toy_model.DRAFTER, "--data", tmp_path, "--out", tmp_path])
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
