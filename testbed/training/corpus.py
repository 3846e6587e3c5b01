"""The training corpus: GSM8K's training set, the standard library's functions, and synthetic word problems."""

import ast
import json
import re
import sysconfig
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from dsd_engine.weights.toy_model.word_problems import LIMIT, DataSplit, draw, equation_text, prompt

_CALCULATOR: Final = re.compile(r"<<.*?>>")
_STANDARD_LIBRARY: Final = Path(sysconfig.get_path("stdlib"))
_MAX_CHARACTERS: Final = 1600
"""Maximum length of a function in the corpus, in characters. Longer functions are skipped."""


@dataclass(frozen=True)
class Document:
    """A training document: a prompt, which may have a lower loss weight, and the body that follows it."""

    prompt: str
    body: str
    prompt_weight: float = 1.0
    emphasises_numbers: bool = False


@dataclass(frozen=True)
class Difficulty:
    """The difficulty of the synthetic problems at one point of the curriculum."""

    fewest_steps: int = 2
    most_steps: int = 4
    most: int = LIMIT
    drills: float = 0.05


def gsm8k(path: Path) -> list[Document]:
    """Load the questions and worked solutions of a GSM8K file, without calculator annotations."""
    rows = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
    return [Document(prompt(row["question"].strip()), " " + _CALCULATOR.sub("", row["answer"]).strip()) for row in rows]


def library_functions(root: Path = _STANDARD_LIBRARY) -> list[Document]:
    """Collect the documented functions under `root`, excluding tests. Each prompt ends with the docstring."""
    excluded = {"test", "tests", "idle_test", "site-packages", "lib2to3"}
    paths = [path for path in sorted(root.rglob("*.py")) if not excluded & set(path.relative_to(root).parts)]
    return [document for path in paths for document in _functions(path)]


def made_up(rng: Random, difficulty: Difficulty) -> Document:
    """Generate a synthetic word problem or, with probability `difficulty.drills`, an arithmetic drill."""
    if rng.random() < difficulty.drills:
        return Document("", drill(rng, difficulty.most), emphasises_numbers=True)
    num_steps = rng.randint(difficulty.fewest_steps, difficulty.most_steps)
    problem = draw(rng, DataSplit.TRAIN, num_steps, difficulty.most)
    return Document(problem.prompt, " " + problem.solution, prompt_weight=0.1, emphasises_numbers=True)


def _functions(path: Path) -> Iterator[Document]:
    try:
        source = path.read_text(encoding="utf-8")
        tree = ast.parse(source)
    except (SyntaxError, UnicodeDecodeError):  # the library keeps a few broken files on purpose
        return
    lines = source.splitlines()
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and ast.get_docstring(node):
            yield from _function(lines, node)


def _function(lines: list[str], node: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[Document]:
    first = node.lineno - 1
    text = textwrap.dedent("\n".join(lines[first : node.end_lineno]))
    num_head = len(lines[first : node.body[0].end_lineno])
    head = "\n".join(text.split("\n")[:num_head])
    if len(node.body) > 1 and len(text) <= _MAX_CHARACTERS:
        yield Document(head, text[len(head) :])


def drill(rng: Random, most: int = LIMIT, num_lines: int = 6) -> str:
    """Generate lines of plain arithmetic, such as `12 + 7 = 19`, with no quantity above `most`."""
    return "\n".join(equation_text(*_draw_equation(rng, most)) for _ in range(num_lines))


def _draw_equation(rng: Random, most: int) -> tuple[int, str, int, int]:
    operator = rng.choice("+-*/")
    if operator in "+-":
        total = rng.randint(2, most)
        part = rng.randint(1, total - 1)
        return (part, "+", total - part, total) if operator == "+" else (total, "-", part, total - part)
    factor = rng.randint(2, 10)
    other = rng.randint(1, max(1, most // factor))
    return (other, "*", factor, other * factor) if operator == "*" else (other * factor, "/", factor, other)
