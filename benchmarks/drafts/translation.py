"""Measure what a draft model with another tokenizer gets right, and what its translation costs.

    python -m benchmarks translation acceptance --target MODEL --drafter MODEL --data DIR [--answers FILE]
    python -m benchmarks translation tables DRAFTER.gguf TARGET.gguf ... --texts FILE ...

`acceptance` samples the target's answers, and asks the drafter at each position, without n-gram lookup. Its CPU time is that of
a step without the draft model's own.

`tables` needs only vocabularies, such as llama.cpp's models/ggml-vocab-*.gguf. Its steps are those of a stand-in for a model,
which knows the text in the drafter's own tokenization, and ranks 63 random tokens below the right one. So `right` is the most
that the translation allows. The memory includes the caches after all texts.
"""

import argparse
import time
import tracemalloc
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.table import Table

from benchmarks.real_models.options import add_options, pair_files, pair_names
from benchmarks.real_models.prompts import load_prompts
from dsd_client.target_model import TargetModel
from dsd_core.errors import UsageError
from dsd_core.speculation.drafting.contexts import CANDIDATES, Contexts
from dsd_core.speculation.drafting.shortlist import SHORTLIST_TOKENS, Shortlist
from dsd_core.speculation.drafting.translation.guesser import Predictor, TranslatingGuesser, Translation
from dsd_core.speculation.drafting.translation.text import TranslatedText
from dsd_core.speculation.drafting.translation.translator import Translator
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import Trunk
from dsd_engine.llama_cpp.tokenizer.vocabulary import Vocabulary, load_vocabulary
from dsd_engine.loader.draft_vocabulary import translator_for
from dsd_engine.loader.find import find_model
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.model.drafter_session import ANY_CAPACITY, RAW_LOGITS
from dsd_engine.model.interface import Span, Tokenizer
from testbed.emulation.recorded import Text, read_recording, write_recording
from testbed.emulation.verdicts import Tokens, generate, rule_at
from testbed.workload import WIDTH

TEMPERATURE = 0.7
MAX_TEXT_CHARACTERS = 4000
STAND_IN_LOGITS = (-2.5 * np.log(np.arange(1, SHORTLIST_TOKENS + 1))).astype(np.float32)
"""They give the best token a probability of 0.75."""
COLUMNS = "tokens", "right", f"among {CANDIDATES}", "drafter lacks", "model calls per step", "CPU per step, ms"


@dataclass(slots=True)
class _Tally:
    """Drafts along texts, and keeps the model's time apart from the translation's."""

    translation: Translation
    outcomes: list[tuple[bool, bool, bool]] = field(default_factory=list)
    calls: int = 0
    seconds: float = 0.0
    model: Predictor = field(init=False)

    def draft(self, model: Predictor, text: Text, temperature: float) -> None:
        self.model, trunk, translator = model, Trunk(text.prompt), self.translation.translator
        with closing(TranslatingGuesser(self, self.translation, rule_at(temperature))) as guesser:
            guesser.translate(Contexts(trunk, ()))
            for token in text.answer:
                self.seconds -= time.thread_time()
                [candidates] = guesser.guess(Contexts(trunk, ((),)), CANDIDATES)
                self.seconds += time.thread_time()
                drafted = [each.token for each in candidates]
                self.outcomes.append((token in drafted[:1], token in drafted, len(translator.pieces(token)) > 1))
                trunk = trunk.continued(len(trunk), [token])

    def predict(self, contexts: Contexts) -> Sequence[Shortlist | None]:
        self.calls += 1
        self.seconds += time.thread_time()
        predicted = self.model.predict(contexts)
        self.seconds -= time.thread_time()
        return predicted

    def close(self) -> None:
        self.model.close()

    def cells(self) -> list[str]:
        steps = len(self.outcomes)
        figures = *np.mean(self.outcomes, 0), self.calls / steps, 1e3 * self.seconds / steps
        return [str(steps), *(f"{figure:.3f}" for figure in figures)]


class _KnowingModel:
    """Predicts the token of `tokens` that covers the next byte, or the rest of it if the context ends within one."""

    def __init__(self, translator: Translator, tokens: Sequence[int]) -> None:
        self._draft, self._start, self._random = translator.draft, len(translator.start), np.random.default_rng(0)
        texts = map(self._draft.text, tokens)
        self._rests = [text[at:] for text in texts for at in range(len(text))]
        self._settled = self._start, 0
        """The tokens of the latest trunk, and its bytes."""

    def predict(self, contexts: Contexts) -> Sequence[Shortlist | None]:
        tokens, length = self._settled
        self._settled = len(contexts.trunk), length + self._bytes(contexts.trunk[tokens:])
        return [self._after(self._settled[1] + self._bytes(tail)) for tail in contexts.tails]

    def close(self) -> None:
        """Do nothing."""

    def _bytes(self, tokens: Iterable[int]) -> int:
        return sum(len(self._draft.text(token)) for token in tokens)

    def _after(self, length: int) -> Shortlist:
        tokens = (len(self._draft) ** self._random.random(SHORTLIST_TOKENS)).astype(np.int64)  # Zipf's law
        tokens[0] = self._draft.longest_prefix(self._rests[min(length, len(self._rests) - 1)]) or 0
        return Shortlist(tokens, STAND_IN_LOGITS)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = parser.add_subparsers(required=True)
    acceptance, tables = parts.add_parser("acceptance"), parts.add_parser("tables")
    add_options(acceptance, pair="small", datasets=["mt_bench"], prompts=12, tokens=96)
    acceptance.add_argument("--answers", type=Path, metavar="FILE", help="a recording of the target's answers, reused or made")
    acceptance.set_defaults(measure=_acceptance)
    tables.add_argument("drafter", type=Path, help="a GGUF file with the drafter's vocabulary")
    tables.add_argument("targets", type=Path, nargs="+", help="GGUF files with the targets' vocabularies")
    tables.add_argument("--texts", type=Path, nargs="+", required=True, metavar="FILE", help="UTF-8 texts to draft")
    tables.set_defaults(measure=_tables)
    given = parser.parse_args(arguments)
    Console(width=WIDTH).print(*given.measure(given))


def _acceptance(given: argparse.Namespace) -> list[Table]:
    pair = pair_files(given)
    target, drafter = TargetModel.load(pair.target), find_model(pair.drafter)
    tally = _Tally(Translation(_translator(drafter.tokenizer(), target.tokenizer)))
    if given.answers and given.answers.exists():
        answers = read_recording(given.answers)
    else:
        prompts = [each.tokens for each in load_prompts(given.data, given.datasets, range(given.prompts), target)]
        with closing(_load(pair.target)) as span:
            made = generate(span, prompts, given.tokens, target.end_tokens, len(prompts), rule_at(TEMPERATURE))
            answers = [replace(answer, temperature=TEMPERATURE) for answer in made]
        if given.answers:
            write_recording(answers, given.answers)
    with closing(_load(pair.drafter)) as span:
        new_model = partial(ModelDrafter, span, RAW_LOGITS, ANY_CAPACITY, positions=drafter.shape.max_positions)
        for answer in answers:
            tally.draft(new_model(vocab_size=len(tally.translation.translator.draft)), answer, answer.temperature)
    table = Table(*COLUMNS, title=str(pair_names(given)))
    table.add_row(*tally.cells())
    return [table]


def _tables(given: argparse.Namespace) -> list[Table]:
    costs = Table("target", "its tokens", "tables, s", "tables, MB", "peak, MB", "prompt, µs per token")
    steps = Table("target", "text", *COLUMNS)
    texts = {file.name: file.read_text("utf-8")[:MAX_TEXT_CHARACTERS] for file in given.texts}
    with closing(load_vocabulary(given.drafter)) as draft:
        for file in given.targets:
            with closing(load_vocabulary(file)) as target:
                encoded = {name: (_encode(draft, text), _encode(target, text)) for name, text in texts.items()}
                costs.add_row(file.stem, str(len(target)), *_table_costs(draft, target, [*encoded.values()]))
                translator = _translator(draft, target)
            for name, (own, tokens) in encoded.items():
                tally = _Tally(Translation(translator))
                tally.draft(_KnowingModel(translator, own), Text(tokens[:1], tokens[1:]), 0.0)
                steps.add_row(file.stem, name, *tally.cells())
    return [costs, steps]


def _table_costs(draft: Vocabulary, target: Vocabulary, texts: Sequence[tuple[Tokens, Tokens]]) -> list[str]:
    began = time.thread_time()
    translator = _translator(draft, target)
    built = time.thread_time()
    for _, tokens in texts:
        TranslatedText(translator).translate(Contexts(tokens, ()))
    per_token = (time.thread_time() - built) / sum(len(tokens) for _, tokens in texts)
    tracemalloc.start()
    translation = Translation(_translator(draft, target))
    for own, tokens in texts:
        _Tally(translation).draft(_KnowingModel(translation.translator, own), Text(tokens[:1], tokens[1:]), 0.0)
    held, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return [f"{built - began:.2f}", f"{held / 1e6:.1f}", f"{peak / 1e6:.1f}", f"{1e6 * per_token:.1f}"]


def _encode(vocabulary: Vocabulary, text: str) -> Tokens:
    """Tokenize a text so that it has the same bytes in all vocabularies: SentencePiece puts a space before it."""
    tokens = vocabulary.encode(text, add_special_tokens=False)
    if not vocabulary.pieces[tokens[0]].startswith(b" "):
        tokens = vocabulary.encode(f" {text}", add_special_tokens=False)
    return tuple(map(TokenId, tokens))


def _translator(draft: Tokenizer, target: Tokenizer) -> Translator:
    translator = translator_for(draft.get_vocab(), target.get_vocab(), sizes=(len(draft), len(target)), name="given")
    if translator is None:
        raise UsageError("the drafter has the target's token ids, and needs no translation", "name another")
    return translator


def _load(name: str) -> Span:
    model = find_model(name)
    return model.runtime().load(range(model.shape.num_layers))
