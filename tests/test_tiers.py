"""Tiers select tests by marker, and a fault group fails where other tiers skip."""

import os
import re
import subprocess
import sys

import pytest
import yaml

from tests.tiers import GROUPS, TESTS

ROOT = TESTS.parent
SAMPLE = """
import pytest

@pytest.mark.quick
def test_pure(): pass

def test_unmarked(): pass

@pytest.mark.scaled("nat")
def test_needs_a_tool(): pytest.skip("there is no nginx")

@pytest.mark.faults("nat")
def test_needs_a_gpu(): pytest.skip("not applicable: there is no GPU")

@pytest.mark.faults("gguf")
def test_long(): pass
"""


def run_tier(tier, source, folder):
    (folder / "test_sample.py").write_text(source)
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-p", "tests.tiers", "--verbose", "--tier", tier]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("tier", "outcomes"),
    [
        ("quick", {"pure": "PASSED"}),
        ("test", {"pure": "PASSED", "unmarked": "PASSED", "needs_a_tool": "SKIPPED"}),
        ("nat", {"needs_a_tool": "FAILED", "needs_a_gpu": "SKIPPED"}),
    ],
)
def test_a_missing_tool_fails_only_in_a_fault_group(tier, outcomes, tmp_path):
    assert dict(re.findall(r"::test_(\w+) ([A-Z]+)", run_tier(tier, SAMPLE, tmp_path).stdout)) == outcomes


@pytest.mark.parametrize(("tier", "cases"), [("test", ["a-x"]), ("core", ["a-x", "a-y", "b-x", "b-y"])])
def test_a_sampled_test_runs_all_its_cases_only_in_its_group(tier, cases, tmp_path):
    marks = "@mark.sampled('core')\n@mark.parametrize('two', 'xy')\n@mark.parametrize('one', 'ab')"
    done = run_tier(tier, f"from pytest import mark\n{marks}\ndef test_it(one, two): pass", tmp_path)
    assert re.findall(r"\[(.-.)\] PASSED", done.stdout) == cases


def test_a_missing_package_fails_a_fault_group(tmp_path):
    done = run_tier("gguf", "import pytest\npytest.importorskip('no_such_package')", tmp_path)
    assert done.returncode == pytest.ExitCode.INTERRUPTED
    assert "a fault group cannot skip this test" in done.stdout


def test_a_mistyped_group_is_refused(tmp_path):
    done = run_tier("test", SAMPLE.replace('"gguf"', '"ggfu"'), tmp_path)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_long is in no fault group" in done.stderr


def test_a_group_that_the_runner_cannot_read_from_the_file_is_refused(tmp_path):
    done = run_tier("test", SAMPLE.replace('"gguf"', '"gg" + "uf"'), tmp_path)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_long has a hidden marker" in done.stderr


def test_the_makefile_and_the_workflow_run_every_group():
    assert re.search(r"^GROUPS := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)[1].split() == list(GROUPS)
    workflow = yaml.safe_load((ROOT / ".github/workflows/faults.yml").read_text())
    assert workflow["jobs"]["faults"]["strategy"]["matrix"]["group"] == list(GROUPS)


def test_every_test_that_scales_runs_at_full_size_in_some_group():
    modules = [path for path in TESTS.rglob("test_*.py") if not path.is_relative_to(TESTS / "faults")]
    scaling = [path for path in modules if re.search(r"^from tests\.scale import", path.read_text(), re.MULTILINE)]
    assert scaling
    assert [path.name for path in scaling if not re.search(r"mark\.(scaled|sampled|faults)\(", path.read_text())] == []
