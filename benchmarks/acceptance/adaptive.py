"""Compare the accuracy of exact, adaptive and fixed-tolerance acceptance on the same problems.

    python -m benchmarks adaptive [--problems N] [--gsm8k FILE] [--humaneval FILE] [--out DIR]

The embedded toy pair decodes greedily, in batches and without a network, with the core's acceptance rules at latency factor
1. This reproduces linear streaming, whose output depends only on the drafter's top token after each committed prefix. Speed
is predicted as p·τ + (1 − p)·L, counting relaxed drafts as accepted; `adaptive_speed` measures it over links.
"""

import argparse
import asyncio
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor
from transformers import AutoTokenizer, DynamicCache, Qwen3ForCausalLM

from dsd_client.bench.acceptance_report import PairedLoss
from dsd_client.bench.questions import EvalSet, read_eval_set, synthetic_problems
from dsd_core.backends.pytorch.decoder import cache_name
from dsd_core.decoding.choice.acceptance import LATE_WINDOW, Acceptance, Adaptive, Exact
from dsd_core.decoding.choice.evidence import After, stands
from dsd_core.decoding.choice.importance import KeyTokens
from dsd_core.decoding.frames import Candidate, Verdict
from dsd_core.decoding.ids import TokenId, TreeTokenId
from dsd_core.decoding.tree import TreeToken
from dsd_core.embedded import DRAFTER, TARGET
from dsd_core.errors import UsageError
from dsd_core.model.token_classes import key_tokens
from dsd_training.shapes import load_model
from dsd_training.vocabulary import END_ID

BATCH = 128
NUM_NEW = 112
TOP = 8
TOLERANCES = (0.5, 1.0, 1.5, 2.0, 3.0, 5.0)
SLOWEST_MS, ROUND_TRIP_MS = 2.0, 56.0
"""The slowest stage's time τ and the round trip L of four stages 10 ms apart, used to predict speed."""


@dataclass(frozen=True)
class Rule:
    """A named acceptance rule. With `wrong`, the drafter's tokens are shifted by one in the vocabulary."""

    name: str
    acceptance: Acceptance
    wrong: bool = False


@dataclass
class Text:
    """One completion with its counts of matching and relaxed drafts, and their total and largest drift in nats."""

    tokens: list[int] = field(default_factory=list)
    drafts_right: int = 0
    relaxed: int = 0
    drift: float = 0.0
    largest: float = 0.0

    @property
    def is_done(self) -> bool:
        return len(self.tokens) >= NUM_NEW or (bool(self.tokens) and self.tokens[-1] == END_ID)


@dataclass
class _Pending:
    """A relaxed draft that the late rule may still roll back."""

    length: int
    choice: int
    column: int
    drift: float
    matched: int = 0


@dataclass
class _Row:
    """A completion that is being generated."""

    prompt: int
    """The prompt length in tokens."""
    text: Text = field(default_factory=Text)
    pending: _Pending | None = None

    @property
    def is_done(self) -> bool:
        return self.text.is_done and self.pending is None


class BatchDecoder:
    """Decodes a batch greedily under one acceptance rule. Tokens that are rolled back stay in the KV cache, masked."""

    def __init__(self, target: Qwen3ForCausalLM, drafter: Qwen3ForCausalLM, rule: Rule) -> None:
        self._models = (target, drafter)
        self._rule = rule

    @torch.inference_mode()
    def write(self, prompts: Sequence[Sequence[int]]) -> list[Text]:
        longest = max(map(len, prompts))
        rows = [_Row(len(prompt)) for prompt in prompts]
        live = rows
        fed = torch.tensor([[END_ID] * (longest - len(prompt)) + list(prompt) for prompt in prompts])
        mask = torch.tensor([[0] * (longest - len(prompt)) + [1] * len(prompt) for prompt in prompts])
        positions = (mask.cumsum(-1) - 1).clamp(min=0)
        caches = (DynamicCache(), DynamicCache())
        while live:
            target, drafter = (
                model(
                    fed, attention_mask=mask, position_ids=positions, use_cache=True, **{cache_name(model.forward): cache}
                ).logits[:, -1]
                for model, cache in zip(self._models, caches, strict=True)
            )
            self._decide(target, drafter, live, mask)
            going = [at for at, row in enumerate(live) if not row.is_done]
            if 2 * len(going) <= len(live):  # Drop finished rows once they are half of the batch.
                live, mask = [live[at] for at in going], mask[going]
                for cache in caches:
                    cache.batch_select_indices(torch.tensor(going, dtype=torch.long))
            fed = torch.tensor([[row.text.tokens[-1]] for row in live])
            positions = torch.tensor([[row.prompt + len(row.text.tokens) - 1] for row in live])
            mask = torch.cat((mask, torch.ones(len(live), 1, dtype=mask.dtype)), dim=1)
        return [row.text for row in rows]

    def _decide(self, target: Tensor, drafter: Tensor, rows: list[_Row], mask: Tensor) -> None:
        """Commit one token in each row that is not done."""
        if self._rule.wrong:
            drafter = drafter.roll(1, dims=-1)
        choices, drafts = target.argmax(-1).tolist(), drafter.argmax(-1).tolist()
        for at, row in enumerate(rows):
            if not row.is_done:
                row.pending = self._commit(row.text, choices[at], drafts[at], target[at], drafter[at], row.pending, mask[at])

    def _commit(
        self, text: Text, choice: int, draft: int, target: Tensor, drafter: Tensor, waiting: _Pending | None, mask: Tensor
    ) -> _Pending | None:
        if choice == draft:
            text.tokens.append(choice)
            text.drafts_right += 1
            if waiting is None:
                return None
            waiting.matched += 1
            return self._resolve(text, waiting, mask)
        if waiting is not None:
            return self._resolve(text, waiting, mask, missed=True)
        drift = self._relaxed_drift(choice, draft, target, drafter, text.drift)
        if drift is None:
            text.tokens.append(choice)
            return None
        text.tokens.append(draft)
        return self._resolve(text, _Pending(len(text.tokens) - 1, choice, mask.numel(), drift), mask)

    def _resolve(self, text: Text, waiting: _Pending, mask: Tensor, *, missed: bool = False) -> _Pending | None:
        """Confirm or roll back a relaxed draft. Return it if the decision needs another position."""
        after = After.NOTHING if missed else After.END if text.is_done else After.AWAITED
        standing = stands(waiting.matched, after, self._rule.acceptance.window)
        if standing is None:
            return waiting
        if standing:
            text.relaxed += 1
            text.drift += waiting.drift
            text.largest = max(text.largest, waiting.drift)
        else:  # Roll back, and commit the target's choice instead.
            mask[waiting.column :] = 0
            text.drafts_right -= waiting.matched
            del text.tokens[waiting.length :]
            text.tokens.append(waiting.choice)
        return None

    def _relaxed_drift(self, choice: int, draft: int, target: Tensor, drafter: Tensor, drifted: float) -> float | None:
        log_probs = target.log_softmax(-1)
        best = log_probs.topk(TOP)
        rows = zip(best.indices.tolist(), best.values.tolist(), strict=True)
        top = tuple(Candidate(TokenId(token), value, value) for token, value in rows)
        entropy = float(-(log_probs.exp() * log_probs).sum())
        verdict = Verdict(TreeTokenId(1), TokenId(choice), top[0].score - top[1].score, top, entropy)
        confidence = float(drafter.softmax(-1)[draft])
        node = TreeToken(TreeTokenId(2), TreeTokenId(1), TokenId(draft), 0, confidence=confidence)
        relaxed = self._rule.acceptance.forgive(verdict, [node], drifted)
        return relaxed.drift if relaxed else None


@dataclass(frozen=True)
class Figures:
    """The results of one rule on one prompt set.

    Rates are in per cent; `loss` is the accuracy lost against exact decoding and `loss_bound` its 95 % upper bound.
    """

    rule: str
    acceptance: float
    relaxed: float
    nats_a_token: float
    largest_nats: float
    speed: float
    accuracy: float
    loss: float
    loss_bound: float
    unchanged: float


def figures(rule: Rule, texts: list[Text], right: list[bool], exact: list[Text], exact_right: list[bool]) -> Figures:
    tokens = sum(len(text.tokens) for text in texts)
    relaxed = sum(text.relaxed for text in texts)
    share = (sum(text.drafts_right for text in texts) + relaxed) / tokens
    reference = sum(text.drafts_right for text in exact) / sum(len(text.tokens) for text in exact)
    paired = PairedLoss.between(exact_right, right)
    same = sum(text.tokens == other.tokens for text, other in zip(texts, exact, strict=True))
    count = len(texts)
    return Figures(
        rule=rule.name,
        acceptance=100 * share,
        relaxed=100 * relaxed / tokens,
        nats_a_token=sum(text.drift for text in texts) / tokens,
        largest_nats=max(text.largest for text in texts),
        speed=_law(reference) / _law(share),
        accuracy=100 * sum(right) / count,
        loss=100 * paired.share,
        loss_bound=100 * paired.upper_bound,
        unchanged=100 * same / count,
    )


def _law(share: float) -> float:
    return share * SLOWEST_MS + (1 - share) * ROUND_TRIP_MS


def rules(key: KeyTokens) -> list[Rule]:
    made = [Rule("exact", Exact())]
    for most in TOLERANCES:
        made.append(Rule(f"adaptive {most}", Adaptive(most, key_tokens=key)))
        made.append(Rule(f"fixed {most}", Adaptive(most, weighs_importance=False)))
        made.append(Rule(f"late {most}", Adaptive(most, key_tokens=key, window=LATE_WINDOW)))
    made.append(Rule("exact, wrong drafter", Exact(), wrong=True))
    made.append(Rule("adaptive 3.0, wrong drafter", Adaptive(3.0, key_tokens=key), wrong=True))
    return made


class Evaluation:
    """Evaluates each acceptance rule with the embedded toy pair."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._tokenizer = AutoTokenizer.from_pretrained(TARGET)
        self._target: Qwen3ForCausalLM = load_model(TARGET).float()
        self._drafter: Qwen3ForCausalLM = load_model(DRAFTER).float()
        key = key_tokens(self._tokenizer, len(self._tokenizer))
        assert key is not None
        self._rules = [rule for rule in rules(key) if not options.rules or rule.name in options.rules]

    def word_problems(self) -> list[Figures]:
        return self._table(synthetic_problems(self._options.problems, self._options.seed))

    def of_file(self, path: Path) -> list[Figures]:
        """Evaluate the prompts of a file. For HumanEval, accuracy is the share of completions that parse."""
        return self._table(read_eval_set(path, self._options.prompts))

    def _table(self, questions: EvalSet) -> list[Figures]:
        rows: list[Figures] = []
        exact: tuple[list[Text], list[bool]] | None = None
        for rule in self._rules:
            texts = self._write(questions.prompts, rule)
            right = questions.right(questions.prompts, [str(self._tokenizer.decode(text.tokens)) for text in texts])
            if right is None:
                raise UsageError(f"{questions.name} cannot be scored; use a GSM8K or HumanEval file")
            if rule.name.startswith("exact"):
                exact = texts, right
            assert exact is not None, "the exact rule comes first"
            rows.append(figures(rule, texts, right, *exact))
        return rows

    def _write(self, prompts: Sequence[str], rule: Rule) -> list[Text]:
        encoded = [self._tokenizer.encode(text) for text in prompts]
        order = sorted(range(len(encoded)), key=lambda index: len(encoded[index]))
        writer = BatchDecoder(self._target, self._drafter, rule)
        written: dict[int, Text] = {}
        for start in range(0, len(order), BATCH):
            part = order[start : start + BATCH]
            written.update(zip(part, writer.write([encoded[index] for index in part]), strict=True))
        return [written[index] for index in range(len(prompts))]


async def main(arguments: Sequence[str] | None = None) -> None:
    options = _options(arguments)
    evaluation = Evaluation(options)
    tables = {"made-up word problems": evaluation.word_problems()}
    if options.gsm8k:
        tables["GSM8K"] = evaluation.of_file(options.gsm8k)
    if options.humaneval:
        tables["HumanEval (accuracy: parses)"] = evaluation.of_file(options.humaneval)
    console = Console(width=132)
    for title, rows in tables.items():
        console.print(_printed(title, rows))
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        content = {title: [asdict(row) for row in rows] for title, rows in tables.items()}
        (options.out / "adaptive.json").write_text(json.dumps(content, indent=2) + "\n")
        _plot(tables, options.out / "adaptive.png")


def _printed(title: str, rows: list[Figures]) -> Table:
    shares = ("accepted %", "relaxed %", "nats/token", "max nats", "predicted speedup")
    table = Table("rule", *shares, "accuracy %", "lost", "95 % bound", "unchanged %", title=title)
    for row in rows:
        table.add_row(
            row.rule, f"{row.acceptance:.1f}", f"{row.relaxed:.1f}", f"{row.nats_a_token:.4f}", f"{row.largest_nats:.2f}",
            f"{row.speed:.2f}", f"{row.accuracy:.2f}", f"{row.loss:.2f}", f"{row.loss_bound:.2f}", f"{row.unchanged:.1f}",
        )  # fmt: skip
    return table


def _plot(tables: dict[str, list[Figures]], path: Path) -> None:
    """Plot accuracy against predicted speed, with one curve per kind of rule."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(1, len(tables), figsize=(5 * len(tables), 4), squeeze=False)
    for axis, (title, rows) in zip(axes[0], tables.items(), strict=True):
        for kind, marker in (("adaptive", "o"), ("late", "^"), ("fixed", "x")):
            found = [row for row in rows if row.rule.startswith(kind) and "wrong" not in row.rule]
            axis.plot([row.speed for row in found], [row.accuracy for row in found], marker=marker, label=kind)
        axis.axhline(rows[0].accuracy, linewidth=0.8, linestyle=":", color="gray")
        axis.set(title=title, xlabel="predicted speedup over exact", ylabel="accuracy %")
        axis.legend()
    figure.tight_layout()
    figure.savefig(path, dpi=120)
    pyplot.close(figure)


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--problems", type=int, default=2000, help="number of synthetic word problems")
    parser.add_argument("--gsm8k", type=Path, help="JSON lines of questions and answers")
    parser.add_argument("--humaneval", type=Path, help="JSON lines of prompts")
    parser.add_argument("--prompts", type=int, default=300, help="maximum prompts per file")
    parser.add_argument("--rules", nargs="*", help="rules to evaluate, by row name [default: all]")
    parser.add_argument("--seed", type=int, default=1, help="seed of the synthetic problems")
    parser.add_argument("--out", type=Path, help="a directory for adaptive.json and adaptive.png")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    asyncio.run(main())
