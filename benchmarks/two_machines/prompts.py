"""The prompts of each kind of request. They come from MT-Bench, GSM8K and HumanEval."""

from pathlib import Path

from benchmarks.real_models.prompts import read_records, read_texts
from dsd_core.errors import UsageError

KINDS = ("chat", "math", "code", "edit")


def prompt_of(data: Path, kind: str, index: int) -> str:
    """Return the user's message number `index` of a kind. Raises UsageError if the dataset is too short."""
    try:
        if kind in ("chat", "math"):
            return read_texts(data, "mt_bench" if kind == "chat" else "gsm8k")[index]
        problems = read_records(data, "humaneval")
        if kind == "code":
            return f"Complete this function.\n```python\n{problems[index]['prompt']}```"
        problem = problems[-1 - index]  # The draft cache would hold a function that `code` has used.
    except IndexError:
        raise UsageError(f"{data} has no {kind} prompt number {index}", "lower --first or --prompts") from None
    source = problem["prompt"] + problem["canonical_solution"]
    return f"Rename the function to `solve`, and print the whole file again.\n```python\n{source}```"
