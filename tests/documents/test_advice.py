"""The flags that messages advise."""

import ast
import re
from pathlib import Path

import pytest

from dsd_engine.llama_cpp.ipc.worker_warnings import WARNING_MARK, log_warning

ROOT = Path(__file__).parents[2]
FLAG = re.compile(r"(?<= )--[a-z][a-z0-9-]+")
OF_OTHER_PROGRAMS = {"--force-reinstall", "--no-deps", "--git"}
"""Two of pip, and the beginning of a diff."""


def texts_of(file):
    """Return a module's string literals, without its docstrings."""
    nodes = list(ast.walk(ast.parse(file.read_text(encoding="utf-8"))))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = (node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
    return [value for value in constants if isinstance(value, str)]


def test_every_flag_in_a_message_exists():
    known = {*re.findall(r"--[a-z][a-z0-9-]+", (ROOT / "docs/FLAGS.md").read_text(encoding="utf-8")), *OF_OTHER_PROGRAMS}
    files = (file for package in ("core", "node", "client", "launcher") for file in (ROOT / f"dsd_{package}").rglob("*.py"))
    texts = ((file.name, text) for file in files if b" --" in file.read_bytes() for text in texts_of(file))
    named = {(name, flag) for name, text in texts for flag in FLAG.findall(text)}
    assert len(named) > 100
    assert {(name, flag) for name, flag in named if flag not in known} == set()


@pytest.mark.parametrize(
    ("warning", "is_shown"),
    [("try adding --image-min-tokens 1024", False), ("use --some-later-flag", False), ("a test's tensor is odd -- slow", True)],
)
def test_a_warning_of_llama_cpp_is_not_shown_if_it_advises_a_flag(caplog, warning, is_shown):
    log_warning(WARNING_MARK + warning)
    assert any(record.levelname == "WARNING" for record in caplog.records) == is_shown
