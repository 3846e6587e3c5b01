"""The speed, length and KL divergence of whole sampled answers under adaptive acceptance, paired with exact ones.

    python -m benchmarks real_models answers --family granite
    python -m benchmarks real_models answers --dataset mt_bench --data DIR

The answers are computed in batches without a network, and their time is replayed on three simulated homes with GPUs. The speed
"on the same text" replays an answer again with its relaxed drafts rejected. That is precise, but blind to what a changed word
does to later drafts. The speeds "against the exact answers" include this, and vary with the texts. A drafter with another
tokenizer is translated, as a client would do it; the replay does not charge its further passes.

The models' outputs are saved under --out, so the same command resumes. Intervals are at 95 %, by the jackknife over prompts.
Granite's template puts the date into each prompt, so its runs resume only on the same day. `llama-quantize` must be on PATH.

The rule applies its full tolerance to the drafts that would likely be in flight. `blocking` would not send all of them, so its
KL divergence is overstated. For that divergence, every eighth position is decided again with 1,024 draws of sampling noise,
without n-gram lookup. It comes on top of the quantisation's, for which F16 scores the same positions of the first answers.
There, tokens beyond the 64 likeliest count as one, which can only lower the figure.

The rule was tuned on the first 20 prompts of MT-Bench and of GSM8K, which are left out, and on none of the prose prompts.
"""

import argparse
import asyncio
import math
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from itertools import product
from pathlib import Path

from benchmarks.option_types import list_of, not_negative, positive
from benchmarks.real_models.divergence import quantised_divergence
from benchmarks.real_models.lengths import print_lengths
from benchmarks.real_models.measured_answers import MeasuredAnswer, divergence_text, print_speeds, print_text
from benchmarks.real_models.model_files import PAIRS, PUBLISHER, Pair, model_file
from benchmarks.real_models.prompts import PROSE, Prompt, load_prompts, read_records, read_texts
from benchmarks.real_models.quality import load_batched, load_whole, print_accuracy
from benchmarks.real_models.quality_answers import SAMPLED_TEMPERATURE, Follower
from benchmarks.real_models.recorded_drafters import Drafter, TranslatedDrafter
from benchmarks.real_models.recording import Reader, Recording, finish_all
from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.session.relaxation import AcceptanceOptions
from dsd_client.swarm.session.token_classes import key_tokens, token_texts
from dsd_core.speculation.acceptance.acceptance import TOLERANCE_NATS
from dsd_core.speculation.acceptance.importance import CLASSES_UNKNOWN
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.drafting.contexts import CANDIDATES
from dsd_core.speculation.drafting.translation.translator import Translator
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.loader.draft_vocabulary import translator_for
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import vocabulary_of
from dsd_engine.model.interface import Span

FAMILIES = {"smollm2": (PUBLISHER, "SmolLM2-1.7B-Instruct"), "granite": ("ibm-granite", "granite-3.1-1b-a400m-instruct")}
"""The publisher and name of each target."""
TUNING_PROMPTS = 20
"""The rule was tuned on so many prompts of each published dataset, and on none of the prose."""
RESUME = "the time is up; run the same command again to continue"


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    read_texts(given.data, given.dataset)  # Fail before gigabytes are downloaded.
    _make_missing_models(given)
    name = f"positions_{given.precision}" if given.precision else "positions"
    with closing(Recording(given.out / f"{name}.sqlite")) as recording:
        await _Run(given, recording).replayed()


class _Run:
    """One call's target and prompts, and the time that it may still compute."""

    def __init__(self, given: argparse.Namespace, recording: Recording) -> None:
        self._given = given
        self._recording = recording
        self._deadline = time.monotonic() + 60 * given.minutes
        self._target = TargetModel.load(given.target)
        first_untuned = 0 if given.dataset == PROSE else TUNING_PROMPTS
        first = given.first - 1 if given.first else first_untuned
        self._prompts = load_prompts(
            given.data, [given.dataset], range(first, first + given.prompts), self._target, two_shot=True
        )
        self._texts = token_texts(self._target.tokenizer, self._target.shape.vocab_size)
        self._translators = {name: translator_of(name, self._target) for name in given.drafters}
        self._candidates = 1 if given.chains else CANDIDATES

    async def replayed(self) -> None:
        """Compute the answers of every drafter and tolerance, and print the figures of those that are finished."""
        given, arms = self._given, self._new_answers()
        finished = await self._finish(list(zip(*arms.values(), strict=True)))
        if not finished:
            return
        for (drafter, tolerance), answers in arms.items():
            pairs = list(zip(arms[drafter, 0.0], answers, strict=True))[:finished]
            print_text(f"{given.dataset}, {Pair(given.target, drafter)}, tolerance {tolerance:g}", pairs)
            if tolerance:
                print_lengths(pairs, self._texts.tolist())
            if given.dataset == "gsm8k":
                print_accuracy(read_records(given.data, "gsm8k"), pairs)
            for mode in () if given.only_accuracy else ("blocking", "chains" if given.chains else "default"):
                print_speeds(pairs, mode)
        if given.unquantised:
            answers = arms[given.drafters[0], given.tolerances[0]][: min(finished, given.quantised_prompts)]
            await self._print_quantised([each for each in answers if each.sampled])

    def _new_answers(self) -> dict[tuple[str, float], list[MeasuredAnswer]]:
        """Return an unwritten answer to each prompt, for each drafter and tolerance."""
        given, target = self._given, self._target
        classes = key_tokens(target.tokenizer, target.shape.vocab_size) or CLASSES_UNKNOWN

        def answer(prompt: Prompt, name: str, tolerance: float) -> MeasuredAnswer:
            rule, zones = AcceptanceOptions("adaptive", tolerance).rule(1.0, classes), Zones(self._texts, prompt.tokens)
            drafter = self._drafter(prompt, name)
            measured = MeasuredAnswer(prompt, rule, Pair(given.target, name), zones, target, given.tokens, drafter)
            measured.estimates_divergence &= not given.only_accuracy
            return measured

        arms = product(given.drafters, (0.0, *given.tolerances))
        return {arm: [answer(prompt, *arm) for prompt in self._prompts] for arm in arms}

    def _drafter(self, prompt: Prompt, name: str) -> Drafter | TranslatedDrafter:
        if translator := self._translators[name]:
            return TranslatedDrafter(translator, ChoiceRule(prompt.sampling(SAMPLED_TEMPERATURE)), self._candidates)
        return Drafter(SAMPLED_TEMPERATURE, self._candidates)

    async def _print_quantised(self, answers: Sequence[MeasuredAnswer]) -> None:
        """Compare the target with its unquantised model, at the positions at which the rule's divergence was estimated."""
        followers = [Follower(each.prompt, list(each.sampled), each.temperature, self._given.unquantised) for each in answers]
        finished = await self._finish([[each] for each in followers])
        if not finished:
            return
        quantising = [
            [
                quantised_divergence(*both, SAMPLED_TEMPERATURE)
                for both in zip(follower.positions, answer.sampled.values(), strict=True)
            ]
            for answer, follower in zip(answers[:finished], followers, strict=False)
        ]
        relaxing = [each.divergences for each in answers[:finished]]
        print(f"at the same {sum(map(len, relaxing))} positions of {finished} answers, tolerance {answers[0].tolerance:g}:")
        print(f"  relaxing: {divergence_text(relaxing)}")
        print(f"  quantising {Path(self._given.unquantised).name}: {divergence_text(quantising)}")

    async def _finish(self, groups: Sequence[Sequence[Reader]]) -> int:
        """Compute until the time is up, and return the number of leading groups that are finished.

        Later groups are left out even if they are finished, since that would favour short answers.
        """
        reported = None
        with closing(finish_all(self._load, groups, self._recording)) as passes:
            for finished in passes:
                if finished != reported:
                    print(f"the first {finished} of {len(groups)} are finished", file=sys.stderr)
                    reported = finished
                if finished < len(groups) and time.monotonic() >= self._deadline:
                    print(RESUME, file=sys.stderr)
                    return finished
                await asyncio.sleep(0)  # Lets a signal end the run.
        return len(groups)

    def _load(self, name: str) -> Span:
        precision = self._given.precision
        return load_batched(name, precision) if precision and not name.endswith(".gguf") else load_whole(name)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks real_models answers", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--dataset", choices=(PROSE, "mt_bench", "gsm8k"), default=PROSE, help="prose needs no --data (%(default)s)")
    add("--data", type=Path, default=Path(), metavar="DIR", help="a directory with the dataset's file")
    add("--family", choices=FAMILIES, default="smollm2", help="the target, in Q4_K_M (%(default)s)")
    add("--target", metavar="MODEL", help="a model of your own instead: on the hub, or a GGUF file")
    add("--unquantised", metavar="MODEL", help="the model from which --target was quantised")
    add("--drafters", type=list_of(str), metavar="MODEL,...", help=f"({PAIRS['main'].drafter})")
    add("--chains", action="store_true", help="draft one candidate per position, as for a hybrid model")
    add("--tolerances", type=list_of(not_negative), default=[TOLERANCE_NATS], metavar="NATS,...", help="(%(default)s)")
    add("--first", type=positive, metavar="N", help="the first prompt (the first on which the rule was not tuned)")
    add("--prompts", type=positive, default=20, metavar="N", help="(%(default)s)")
    add("--tokens", type=positive, default=512, metavar="N", help="of each answer, at most (%(default)s)")
    add("--quantised-prompts", type=int, default=12, metavar="N", help="that the unquantised model scores (%(default)s)")
    add("--minutes", type=not_negative, default=math.inf, metavar="N", help="stop computing then, and report what is finished")
    add("--precision", choices=("int8", "bf16"), help="of Llamas from the hub; int8 is fast on any CPU, and bf16 with AMX")
    add("--only-accuracy", action="store_true", help="of gsm8k: skip the divergences and the replays, which saves a fifth")
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="GGUF files, reused or made (%(default)s)")
    add("--out", type=Path, default=Path("build/real_models"), metavar="DIR", help="the models' outputs (%(default)s)")
    return parser


def _make_missing_models(given: argparse.Namespace) -> None:
    """Fill in the files of the models that were not named, as a home would run them."""
    publisher, name = FAMILIES[given.family]
    if not given.target:
        given.target = str(model_file(given.models, f"{name}-Q4_K_M", publisher))
        if given.quantised_prompts and not given.only_accuracy:
            given.unquantised = str(model_file(given.models, f"{name}-F16", publisher))
    if not given.drafters:
        given.drafters = [str(model_file(given.models, PAIRS["main"].drafter))]


def translator_of(drafter: str, target: TargetModel) -> Translator | None:
    """Return the translator that a drafter needs, or None if it has the target's token ids."""
    model = find_model(drafter)
    sizes = model.shape.vocab_size, target.shape.vocab_size
    return translator_for(vocabulary_of(model), target.tokenizer.get_vocab(), sizes=sizes, name=drafter)
