"""Seconds per answer under adaptive acceptance: sampled answers, to their natural end, paired with exact ones.

    OMP_NUM_THREADS=1 python -m benchmarks real_models answers --data DIR --time 2 --tokens 48     on an idle machine; optional
    python -m benchmarks real_models answers --data DIR --bf16
    python -m benchmarks real_models answers --data DIR --dataset mt_bench --chains --target FILE --drafters FILE ...

The second command computes the answers without a network, and prints their length, accuracy, KL divergence and time. It
resumes, and a lower --prompts reports on what is finished. The time is replayed on three simulated homes with GPUs, and also
with this machine's CPU if the first command has run. That one times passes of the quantised models, and a few answers live.
A drafter with another tokenizer is translated, as a client would do it; the replay does not charge its further passes.
Ratios are those of the means, and all intervals are paired, at 95 %.
"""

import argparse
import asyncio
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from itertools import groupby, product
from pathlib import Path
from statistics import fmean

import numpy as np

from benchmarks.option_types import list_of, not_negative, positive
from benchmarks.real_models.cpu_times import DRAFTER_ROWS, ROWS, CpuTimes, live_answers, pass_times
from benchmarks.real_models.divergence import quantised_divergence, relaxed_divergence
from benchmarks.real_models.intervals import ratio_of_means, ratio_of_rates
from benchmarks.real_models.model_files import PUBLISHER, Pair, model_file
from benchmarks.real_models.prompts import Prompt, load_prompts, read_records
from benchmarks.real_models.quality import load_batched, load_whole, print_accuracy
from benchmarks.real_models.quality_answers import SAMPLED_TEMPERATURE, Answer, Follower
from benchmarks.real_models.recorded_drafters import Drafter, TranslatedDrafter
from benchmarks.real_models.recording import Position, Reader, Recording, finish_all
from benchmarks.real_models.replay import THREE_HOMES, cpu_homes, replayed_seconds
from dsd_client.session.relaxation import AcceptanceOptions
from dsd_client.target_model import TargetModel
from dsd_core.backends.draft_vocabulary import translator_for
from dsd_core.backends.find import find_model
from dsd_core.backends.siblings import vocabulary_of
from dsd_core.decoding.choice.acceptance import Adaptive
from dsd_core.decoding.choice.importance import CLASSES_UNKNOWN
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.choice.zones import Zones
from dsd_core.decoding.drafting.contexts import CANDIDATES, Candidates
from dsd_core.decoding.drafting.shortlist import Shortlist
from dsd_core.decoding.drafting.translation.translator import Translator
from dsd_core.decoding.frames import Verdict
from dsd_core.decoding.ids import TokenId
from dsd_core.model.interface import Span
from dsd_core.model.token_classes import key_tokens, token_texts
from testbed.emulation.gpu_world import Gpus

DIVERGENCE_STRIDE = 16
"""The KL divergence is estimated at one position in so many."""
Pairs = Sequence[tuple["MeasuredAnswer", "MeasuredAnswer"]]
"""Each problem's exact answer, and its answer at one tolerance."""


class MeasuredAnswer(Answer):
    """An answer that also measures how far its rule moves the target's distribution. Tolerance 0 is exact."""

    def __init__(
        self,
        prompt: Prompt,
        rule: Adaptive,
        pair: Pair,
        zones: Zones,
        target: TargetModel,
        max_tokens: int,
        drafter: Drafter | TranslatedDrafter,
    ) -> None:
        super().__init__(prompt, rule, SAMPLED_TEMPERATURE, pair, zones, target, max_tokens, drafter)
        self.tolerance = rule.most
        self.kl_bound = 0.0
        self.divergences: list[float] = []
        self._replayed: dict[tuple[str, str], float] = {}

    def _append(self, target: Position, candidates: Candidates) -> None:
        if self.tolerance and (len(self.tokens) + self.prompt.index) % DIVERGENCE_STRIDE == 0:
            drafter, chance = self._drafter.log_probs, np.random.default_rng([self.prompt.index, len(self.tokens)])
            self.divergences.append(relaxed_divergence(target, drafter, self.temperature, self.tolerance, self._commit, chance))
        super()._append(target, candidates)
        self.kl_bound += self._rule.kl_bound(target.verdict, self.tokens[-1])

    def _commit(self, said: Verdict, shortlist: Shortlist) -> TokenId:
        belief = self._drafter.sharpness.believe(shortlist, self.temperature)
        return self._accepted(said, belief.candidates(self._drafter.candidates))

    def seconds(self, name: str, homes: Gpus, mode: str) -> float:
        """Return the replayed time on the `homes` of that `name`."""
        if (name, mode) not in self._replayed:
            self._replayed[name, mode] = replayed_seconds(self.completion, self.drafts, mode, homes)
        return self._replayed[name, mode]


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    target = TargetModel.load(given.target)
    prompts = load_prompts(given.data, [given.dataset], range(given.first - 1, given.first - 1 + given.prompts), target)
    times_path = given.out / "cpu_times.json"
    if given.time:
        (await _measure_times(given, prompts[: given.time])).save(times_path)
        return
    times = CpuTimes.read(times_path) if times_path.exists() else None
    classes = key_tokens(target.tokenizer, target.shape.vocab_size) or CLASSES_UNKNOWN
    texts = token_texts(target.tokenizer, target.shape.vocab_size)
    translators = {name: translator_of(name, target) for name in given.drafters}
    candidates, modes = (1, ("blocking", "chains")) if given.chains else (CANDIDATES, ("blocking", "default"))

    def answer(prompt: Prompt, name: str, tolerance: float) -> MeasuredAnswer:
        rule, zones = AcceptanceOptions("adaptive", tolerance).rule(1.0, classes), Zones(texts, prompt.tokens)
        drafter: Drafter | TranslatedDrafter = Drafter(SAMPLED_TEMPERATURE, candidates)
        if translator := translators[name]:
            drafter = TranslatedDrafter(translator, ChoiceRule(prompt.sampling(SAMPLED_TEMPERATURE)), candidates)
        return MeasuredAnswer(prompt, rule, Pair(given.target, name), zones, target, given.tokens, drafter)

    def load(name: str) -> Span:
        return load_batched(name, "bf16") if given.bf16 and not name.endswith(".gguf") else load_whole(name)

    arms = {arm: [answer(prompt, *arm) for prompt in prompts] for arm in product(given.drafters, (0.0, *given.tolerances))}
    with closing(Recording(given.out / f"positions{'_bf16' * given.bf16}.sqlite")) as recording:
        await _finish(load, list(zip(*arms.values(), strict=True)), recording)
        for (drafter, tolerance), answers in arms.items():
            pairs = list(zip(arms[drafter, 0.0], answers, strict=True))
            _print_text(f"{Path(drafter).name}, tolerance {tolerance:g}", pairs)
            if given.dataset == "gsm8k":
                print_accuracy(read_records(given.data, "gsm8k"), pairs)
            homes = {"GPUs": THREE_HOMES} | ({"CPUs": _cpu_homes(times, given.target, drafter)} if times else {})
            _print_seconds(pairs, homes, modes)
        if given.quantised_prompts:
            exact = arms[given.drafters[0], 0.0][: given.quantised_prompts]
            await _print_quantised(given, exact, load, recording)
        if times:
            await _print_live(given, times, {prompt.index: prompt for prompt in prompts}, load, recording)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks real_models answers", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    target, *drafters = (f"{PUBLISHER}/SmolLM2-{size}-Instruct" for size in ("1.7B", "135M", "360M"))
    add = parser.add_argument
    add("--data", type=Path, required=True, metavar="DIR", help="a directory with the dataset's file")
    add("--dataset", choices=("gsm8k", "mt_bench"), default="gsm8k", help="(%(default)s)")
    add("--chains", action="store_true", help="draft one candidate per position, as for a hybrid model")
    add("--target", default=target, metavar="MODEL", help="on the hub, or a GGUF file (%(default)s)")
    add("--drafters", type=list_of(str), default=",".join(drafters), metavar="MODEL,...", help="(%(default)s)")
    add("--tolerances", type=list_of(not_negative), default="0.5,1,2", metavar="NATS,...", help="(%(default)s)")
    add("--first", type=positive, default=21, metavar="N", help="the first problem; the rule was tuned on 20 (%(default)s)")
    add("--prompts", type=positive, default=40, metavar="N", help="(%(default)s)")
    add("--tokens", type=positive, default=512, metavar="N", help="of each answer, at most (%(default)s)")
    add("--quantised-prompts", type=int, default=12, metavar="N", help="the exact answers that Q4_K_M scores (%(default)s)")
    add("--bf16", action="store_true", help="compute Llamas in bfloat16, which is fast on a CPU with AMX")
    add("--time", type=positive, metavar="N", help="only time passes, and N problems live")
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="GGUF files, reused or made (%(default)s)")
    add("--out", type=Path, default=Path("build/real_models"), metavar="DIR", help="outputs and times (%(default)s)")
    return parser


def translator_of(drafter: str, target: TargetModel) -> Translator | None:
    """Return the translator that a drafter needs, or None if it has the target's token ids."""
    model = find_model(drafter)
    sizes = model.shape.vocab_size, target.shape.vocab_size
    return translator_for(vocabulary_of(model), target.tokenizer.get_vocab(), sizes=sizes, name=drafter)


def _file(given: argparse.Namespace, model: str) -> str:
    """Return the GGUF file that a home would run: Q4_K_M of the target, and Q8_0 of a drafter."""
    publisher, _, name = model.rpartition("/")
    return str(model_file(given.models, f"{name}-{'Q4_K_M' if model == given.target else 'Q8_0'}", publisher))


async def _measure_times(given: argparse.Namespace, prompts: Sequence[Prompt]) -> CpuTimes:
    rows = {given.target: ROWS} | dict.fromkeys(given.drafters, DRAFTER_ROWS)
    passes = {model: pass_times(_file(given, model), counts) for model, counts in rows.items()}
    files = _file(given, given.target), _file(given, given.drafters[0])
    return CpuTimes(passes, await live_answers(*files, prompts, SAMPLED_TEMPERATURE, given.tolerances[-1], given.tokens))


def _cpu_homes(times: CpuTimes, target: str, drafter: str) -> Gpus:
    return cpu_homes(dict(times.passes[target]), dict(times.passes[drafter]))


async def _finish(load: Callable[[str], Span], groups: Sequence[Sequence[Reader]], recording: Recording) -> None:
    for finished, passes in groupby(finish_all(load, groups, recording)):
        print(f"the first {finished} of {len(groups)} are finished", file=sys.stderr)
        for _ in passes:
            await asyncio.sleep(0)  # Lets a signal end the run.


def _print_text(title: str, pairs: Pairs) -> None:
    answers = [each for _, each in pairs]
    lengths, exact_lengths = ([len(each.completion) for each in side] for side in (answers, [exact for exact, _ in pairs]))
    firsts = [(drafts[:1], token) for each in answers for drafts, token in zip(each.drafts, each.completion, strict=True)]
    print(
        f"{title}: {len(answers)} answers of {fmean(lengths):.0f} tokens,",
        "{:.2f} ({:.2f} to {:.2f}) times the exact length;".format(*ratio_of_means(lengths, exact_lengths)),
        f"{sum(each.relaxed for each in answers) / sum(lengths):.1%} relaxed;",
        f"{sum(draft.token == token for first, token in firsts for draft in first) / sum(lengths):.1%} of first drafts kept;",
        f"{sum(not each.has_ended for each in answers)} cut off",
    )
    if any(each.divergences for each in answers):
        bound = sum(each.kl_bound for each in answers) / sum(lengths)
        print(f"  {_divergence([each.divergences for each in answers])}; the reported bound is {bound:.3f}")


def _divergence(per_answer: Sequence[Sequence[float]]) -> str:
    interval = ratio_of_means(list(map(sum, per_answer)), list(map(len, per_answer)))
    return "KL per token {:.4f} ({:.4f} to {:.4f}) nats".format(*interval)


def _print_seconds(pairs: Pairs, homes: Mapping[str, Gpus], modes: Sequence[str]) -> None:
    exact_lengths, lengths = ([len(each.completion) for each in side] for side in zip(*pairs, strict=True))
    for name, mode in product(homes, modes):
        # An answer without a relaxed token is the exact one.
        exact = [each.seconds(name, homes[name], mode) for each, _ in pairs]
        seconds = [(each if each.relaxed else other).seconds(name, homes[name], mode) for other, each in pairs]
        per_token = ratio_of_rates([*zip(lengths, seconds, strict=True)], [*zip(exact_lengths, exact, strict=True)])
        print(
            f"  {name}, {mode}: {fmean(seconds):.2f} s an answer, {1000 * sum(seconds) / sum(lengths):.1f} ms a token;",
            "{:.2f} ({:.2f} to {:.2f}) times the exact speed per answer,".format(*ratio_of_means(exact, seconds)),
            "{:.2f} ({:.2f} to {:.2f}) per token".format(*per_token),
            flush=True,
        )


async def _print_quantised(
    given: argparse.Namespace, answers: Sequence[Answer], load: Callable[[str], Span], recording: Recording
) -> None:
    """Score the exact answers' positions with Q4_K_M on llama.cpp."""
    exact, quantised = (
        [Follower(each.prompt, each.completion, each.temperature, model) for each in answers]
        for model in (given.target, _file(given, given.target))
    )
    for followers in (exact, quantised):
        await _finish(load, [[each] for each in followers], recording)
    divergences = [
        [quantised_divergence(*both, SAMPLED_TEMPERATURE) for both in zip(one.positions, other.positions, strict=True)]
        for one, other in zip(exact, quantised, strict=True)
    ]
    print(f"Q4_K_M on {len(answers)} exact answers: {_divergence(divergences)}")


async def _print_live(
    given: argparse.Namespace, times: CpuTimes, prompts: Mapping[int, Prompt], load: Callable[[str], Span], recording: Recording
) -> None:
    """Replay the answers that were timed live, with the drafts for their own texts."""
    homes, file = _cpu_homes(times, given.target, given.drafters[0]), _file(given, given.drafters[0])
    timed = [each for each in times.live if each.index in prompts]
    followers = [Follower(prompts[each.index], tuple(each.completion), SAMPLED_TEMPERATURE, file) for each in timed]
    await _finish(load, [[each] for each in followers], recording)
    for live, follower in zip(timed, followers, strict=True):
        drafter, drafts = Drafter(SAMPLED_TEMPERATURE), []
        for count, (position, token) in enumerate(zip(follower.positions, live.completion, strict=True)):
            drafts.append(drafter.guess(follower.tokens[: len(follower.prompt.tokens) + count], position))
            drafter.learn(token)
        replayed = replayed_seconds(live.completion, drafts, "blocking", homes)
        title = f"problem {live.index + 1}, {live.acceptance}, {len(live.completion)} tokens"
        print(f"{title}: {live.seconds:.1f} s live, {replayed:.1f} s replayed")
