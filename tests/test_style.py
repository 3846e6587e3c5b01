"""The rules of style that no linter has."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parent.parent
SOURCE = "dsd_core", "dsd_engine", "dsd_node", "dsd_client", "dsd_launcher", "testbed", "benchmarks", "examples", "tests"
PRONOUNS = "It|Its|They|Their|Them|What|Whatever|Who|Whoever|One that|That|Those|(This|These) (is|are|has|have)"
FRAGMENTS = "Also|As|Like|Of|The same|Such that"
NO_SUBJECT = re.compile(rf"({PRONOUNS}|{FRAGMENTS})\b")
"""A docstring that opens so has no subject that a reader of the docstring alone could name."""
SEQUENCES = ast.List, ast.Tuple, ast.JoinedStr, ast.ListComp
TEXT_CALL = re.compile(r"format|join|encode")
BOOLEAN_CALLS = "bool", "any", "all", "isinstance", "startswith", "endswith", "exists"
BOOLEAN_NAME = re.compile(r"_*(is|has|are|was|may|can|needs|uses|with|without)_")


def is_sequence(node: ast.expr) -> bool:
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name | ast.Attribute):
        return bool(TEXT_CALL.match(node.func.id if isinstance(node.func, ast.Name) else node.func.attr))
    return isinstance(node, SEQUENCES) or (isinstance(node, ast.Constant) and isinstance(node.value, str | bytes))


def looks_boolean(node: ast.expr) -> bool:
    """Without types, this finds a boolean only by its form or its name."""
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.BoolOp(values=values):
            return any(map(looks_boolean, values))
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            return name in BOOLEAN_CALLS or bool(BOOLEAN_NAME.match(name))
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return bool(BOOLEAN_NAME.match(name))
    return False


def faults_of(source: str) -> list[str]:
    faults = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Expr(value=ast.Constant(value=str(docstring))) if NO_SUBJECT.match(docstring):
                faults.append(f"{node.lineno}: a docstring opens with a pronoun or a fragment")
            case ast.BinOp(op=ast.Mult(), left=left, right=right):
                if (is_sequence(left) and looks_boolean(right)) or (is_sequence(right) and looks_boolean(left)):
                    faults.append(f"{node.lineno}: a list or text is multiplied by a boolean")
    return faults


@cache
def modules(package: str) -> list[Path]:
    return [path for path in sorted((ROOT / package).rglob("*.py")) if "_pb2" not in path.name]


@pytest.mark.parametrize("package", SOURCE)
def test_the_source_keeps_the_rules(package):
    found = [f"{path.relative_to(ROOT)}:{fault}" for path in modules(package) for fault in faults_of(path.read_text("utf-8"))]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    "planted",
    [
        '"""It precedes a check."""',
        '["q8_0"] * any(kinds)',
        '"s" * (count != 1)',
        'self.is_far * f"{name} "',
        "encode_line(rest) * has_output(rest)",
    ],
)
def test_a_planted_fault_is_found(planted):
    assert len(faults_of(planted)) == 1


def test_plain_repetition_and_named_subjects_pass():
    assert faults_of('"""This machine\'s name."""\n[0] * rows\n"-" * (width or 80)') == []
