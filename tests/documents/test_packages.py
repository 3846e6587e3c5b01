"""Each package's docstring says what lives there and where to start reading, and the docstrings are the index of techniques."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = sorted(
    file.parent.relative_to(ROOT).as_posix()
    for pattern in ("dsd_*/**/__init__.py", "testbed/**/__init__.py")
    for file in ROOT.glob(pattern)
)
PATH = re.compile(r"`([\w./]+(?:/|\.(?:py|json|md)))`")
PAGE = re.compile(r"\b(?:docs|tests/faults)/[A-Z]+\.md")
TECHNIQUES = (
    "pipeline parallelism", "memory planning", "offloading", "expert cache", "speculative decoding", "token tree",
    "pipelined speculation", "semantic importance", "asynchronous scheduling", "late inputs", "continuous batching",
    "micro-batches", "CUDA graph", "chunked prefill", "shortest prompt first", "admission", "preemption", "queueing",
    "load balancing", "peer sampling", "retries", "failover", "second model", "prefix caching", "prefix eviction",
    "Multi-Queue", "KV cache", "swapping", "activation compression", "striping", "congestion control", "recurrent states",
    "rollback", "checkpoints", "replay", "another tokenizer", "MTP", "EAGLE-3", "DFlash", "DSpark", "vocabulary trimming",
    "embeddings", "reranking", "M-RoPE", "deepstack", "non-causal", "sampling", "constrained decoding", "prompt lookup",
    "hole punching",
)  # fmt: skip


def docstring(package: str) -> str:
    return ast.get_docstring(ast.parse((ROOT / package / "__init__.py").read_text("utf-8"))) or ""


def has_several_parts(package: str) -> bool:
    modules = [file for file in (ROOT / package).glob("*.py") if file.name != "__init__.py"]
    subpackages = list((ROOT / package).glob("*/__init__.py"))
    return len(modules) + len(subpackages) > 1


def test_every_package_has_a_docstring() -> None:
    assert "dsd_core/speculation/schedules" in PACKAGES
    assert [package for package in PACKAGES if not docstring(package)] == []


def test_a_package_of_several_parts_names_one_of_them_as_the_start() -> None:
    lacking = []
    for package in filter(has_several_parts, PACKAGES):
        start = re.search(r"Start\s+at\s+`([\w./]+)`", docstring(package))
        if not start or not (ROOT / package / start[1]).exists():
            lacking.append(package)
    assert lacking == []


def test_the_files_and_folders_that_a_package_names_exist() -> None:
    """A path is relative to the package, or to the repository."""
    named = [(package, path) for package in PACKAGES for kind in (PATH, PAGE) for path in kind.findall(docstring(package))]
    assert len(named) > len(PACKAGES)
    not_local = [(package, path) for package, path in named if not (ROOT / package / path).exists()]
    assert [(package, path) for package, path in not_local if not (ROOT / path).exists()] == []


def test_grep_finds_each_technique_by_its_usual_name() -> None:
    """Grep reads single lines, so a name that is wrapped does not count."""
    text = "\n".join(map(docstring, PACKAGES)).lower()
    assert [name for name in TECHNIQUES if name.lower() not in text] == []


@pytest.mark.parametrize(
    ("package", "paper", "file"),
    [
        ("dsd_core/speculation", "2511.11733", "schedules/blocking.py"),
        ("dsd_core/speculation", "2405.14105", "schedules/pipelined_trees.py"),
        ("dsd_core/speculation", "2511.11733", "acceptance/importance.py"),
        ("dsd_core/speculation/schedules", "2511.11733", "blocking.py"),
        ("dsd_core/speculation/schedules", "2405.14105", "pipelined_trees.py"),
        ("dsd_core/speculation/acceptance", "2511.11733", "importance.py"),
    ],
)
def test_each_idea_of_the_papers_is_named_with_its_paper_and_file(package: str, paper: str, file: str) -> None:
    assert f"arXiv {paper}" in docstring(package)
    assert f"`{file}`" in docstring(package)
