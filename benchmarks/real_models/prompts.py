"""Prompts of GSM8K, HumanEval and MT-Bench, read from the files that their authors publish, and our own for prose."""

import gzip
import json
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Any

from dsd_client.chat.history import ChatHistory
from dsd_client.processing.target_model import TargetModel
from dsd_core.errors import UsageError
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.sampling import SamplingParams
from testbed.emulation.verdicts import Tokens

FILE_NAMES = {
    "gsm8k": ("gsm8k_test.jsonl", "gsm8k.jsonl", "test.jsonl"),
    "humaneval": ("humaneval.jsonl",),
    "mt_bench": ("mt_bench.jsonl", "question.jsonl"),
}
"""Matched without regard to case, with or without `.gz`."""
SOURCES = {
    "gsm8k": "grade_school_math/data/test.jsonl of github.com/openai/grade-school-math",
    "humaneval": "data/HumanEval.jsonl.gz of github.com/openai/human-eval",
    "mt_bench": "fastchat/llm_judge/data/mt_bench/question.jsonl of github.com/lm-sys/FastChat",
}
DATASETS = tuple(FILE_NAMES)
PROSE, PROSE_FILE = "prose", Path(__file__).with_name("prose_prompts.txt")
"""Prompts that ask for English prose, one a line. They are model-written, and nothing may be tuned on them."""
WORKED_EXAMPLES = {
    "A baker fills 4 trays with 6 rolls each and sells 9 rolls. How many are left?": (
        "The baker starts with 4 * 6 = 24 rolls. After selling 9, there are 24 - 9 = 15 left. The answer is 15."
    ),
    "A book costs $8 and a pen half as much. What do a book and 3 pens cost?": (
        "A pen costs 8 / 2 = $4, so 3 pens cost 3 * 4 = $12. Together with the book, that is 8 + 12 = $20. The answer is 20."
    ),
}
"""Earlier turns for two-shot GSM8K. Without them, a fifth of a small model's answers exceed 256 tokens."""


@dataclass(frozen=True, slots=True)
class Prompt:
    """The prompt number `index` of a dataset, tokenised."""

    dataset: str
    index: int
    tokens: Tokens

    def sampling(self, temperature: float) -> SamplingParams:
        """Return the parameters that every mode uses for this prompt."""
        return SamplingParams(temperature=temperature, seed=self.index)


def load_prompts(
    directory: Path, datasets: Sequence[str], indices: range, target: TargetModel, *, two_shot: bool = False
) -> list[Prompt]:
    """Return these prompts of each dataset, interleaved so that an interrupted run covers all datasets. Raises UsageError."""
    texts = {dataset: read_texts(directory, dataset) for dataset in datasets}
    for dataset, found in texts.items():
        if len(found) < indices.stop:
            raise UsageError(f"{dataset} in {directory} has {len(found)} of {indices.stop} needed prompts; lower --prompts")
    return [
        Prompt(name, index, _tokenise(name, texts[name][index], target, two_shot)) for index in indices for name in datasets
    ]


def _tokenise(dataset: str, text: str, target: TargetModel, two_shot: bool) -> Tokens:
    # In a chat, a model starts by copying HumanEval's signature and docstring, which any drafter predicts.
    is_completion = dataset == "humaneval" or target.tokenizer.chat_template is None
    history = ChatHistory(target)
    if two_shot and dataset == "gsm8k":
        for question, answer in WORKED_EXAMPLES.items():
            history.messages += [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    return tuple(map(TokenId, target.tokens(text.rstrip()) if is_completion else history.prompt(text)))


def read_texts(directory: Path, dataset: str) -> list[str]:
    """Return a dataset's prompts in file order, except that MT-Bench's categories take turns. Raises UsageError."""
    if dataset == PROSE:
        return PROSE_FILE.read_text("utf-8").splitlines()
    categories = defaultdict[str, list[str]](list)
    for record in read_records(directory, dataset):
        match record:
            case {"question": str(text)} | {"turns": [str(text), *_]} | {"prompt": str(text) | [str(text), *_]}:
                categories[str(record.get("category"))].append(text)
            case _:
                raise UsageError(f"a line of {dataset} in {directory} has no prompt; use {SOURCES[dataset]}")
    return [text for turn in zip_longest(*categories.values()) for text in turn if text is not None]


def read_records(directory: Path, dataset: str) -> list[Any]:
    """Return the parsed lines of a dataset's file. Raises UsageError."""
    files = {path.name.lower().removesuffix(".gz"): path for path in sorted(directory.glob("*"))}
    path = next((files[name] for name in FILE_NAMES[dataset] if name in files), None)
    if path is None:
        raise UsageError(f"{directory} has no {dataset} file; put {SOURCES[dataset]} there, or name another --data")
    try:
        content = gzip.decompress(path.read_bytes()) if path.suffix.lower() == ".gz" else path.read_bytes()
        return [json.loads(line) for line in content.splitlines() if line.strip()]
    except (OSError, EOFError, ValueError) as error:
        raise UsageError(f"{path} cannot be read as JSON lines ({error}); use {SOURCES[dataset]}") from None
