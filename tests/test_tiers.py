"""Tiers select tests by marker, and a fault group fails where other tiers skip."""

import os
import re
import subprocess
import sys

import pytest
import yaml

from tests.gates import GATES, TOO_LONG
from tests.sample_suite import run_make
from tests.tiers import GROUPS, TESTS, groups_of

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
    done = run_tier("gguf", f"import pytest\npytest.importorskip('no_such_package'){SAMPLE}", tmp_path)
    assert done.returncode == pytest.ExitCode.INTERRUPTED
    assert "a fault group cannot skip this test" in done.stdout


def test_a_mistyped_group_is_refused(tmp_path):
    done = run_tier("test", SAMPLE.replace('"gguf"', '"ggfu"'), tmp_path)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_long is in no fault group" in done.stderr


def test_a_group_that_cannot_be_read_from_the_files_text_is_refused(tmp_path):
    done = run_tier("test", SAMPLE.replace('"gguf"', '"gg" + "uf"'), tmp_path)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_long has a hidden marker" in done.stderr


@pytest.mark.parametrize("gate", GATES)
def test_every_entry_of_a_gate_names_tests_of_its_group(gate):
    files = {file.relative_to(TESTS).as_posix(): file for file in TESTS.rglob("test_*.py")}
    for group, starts in GATES[gate]:
        for start in starts:
            path, _, test = start.partition("::")
            named = (file for name, file in files.items() if name.startswith(path))
            assert any(group in groups_of(file) and test in file.read_text() for file in named), (group, start)


@pytest.mark.parametrize("start", TOO_LONG)
def test_what_the_gates_leave_out_exists(start):
    path, _, test = start.partition("::")
    assert f"def {test}" in (TESTS / path).read_text()


def test_a_gate_runs_only_the_long_tests_that_it_lists(tmp_path):
    source = "from pytest import mark\n" + "\n".join([
        "@mark.faults('simulation')\ndef test_of_a_whole_group(): pass",
        "@mark.faults('web')\ndef test_of_another_group(): pass",
        "def test_short(): pass",
    ])  # fmt: skip
    assert re.findall(r"::test_(\w+) PASSED", run_tier("release", source, tmp_path).stdout) == ["of_a_whole_group"]


@pytest.mark.faults("core")
def test_a_test_of_wall_time_runs_alone_at_the_end_also_after_a_failure(tmp_path):
    source = "\n".join([
        "import os, pytest\npytestmark = pytest.mark.faults('simulation')",
        "@pytest.mark.wall_time\ndef test_timed(): assert os.path.exists('ran') and 'PYTEST_XDIST_WORKER' not in os.environ",
        "def test_fails(): open('ran', 'w').close(); assert False",
    ])  # fmt: skip
    done = run_make("faults-simulation", source, tmp_path)
    assert done.returncode != 0
    assert re.findall(r"\b1 (failed|passed)", done.stdout) == ["failed", "passed"]


@pytest.mark.faults("core")
def test_a_test_that_hangs_fails_at_its_time_limit_and_the_next_one_runs(tmp_path):
    source = "import time, pytest\npytestmark = pytest.mark.faults('simulation')\n"
    source += "def test_hangs(): time.sleep(600)\ndef test_next(): pass"
    done = run_make("side-by-side-simulation", source, tmp_path, "TIME_LIMIT=--timeout 2")
    assert "1 failed, 1 passed" in done.stdout


@pytest.mark.faults("core")
def test_a_group_fails_if_none_of_the_named_tests_is_in_it(tmp_path):
    source = "import pytest\n@pytest.mark.faults('web')\ndef test_page(): pass"
    done = run_make("faults-simulation", source, tmp_path, "ONLY=tests/test_sample.py")
    assert done.returncode != 0
    assert "none of these tests is in the group simulation; run `make faults-web`" in done.stderr


def test_contributing_names_every_group():
    table = (ROOT / "CONTRIBUTING.md").read_text().partition("## Which long tests to run")[2]
    assert [group for group in GROUPS if f"`{group}`" not in table] == []


def test_the_makefile_and_the_workflow_run_every_group():
    assert re.search(r"^GROUPS := (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)[1].split() == list(GROUPS)
    workflow = yaml.safe_load((ROOT / ".github/workflows/faults.yml").read_text())
    assert workflow["jobs"]["faults"]["strategy"]["matrix"]["group"] == list(GROUPS)


def test_every_test_that_scales_runs_at_full_size_in_some_group():
    modules = [path for path in TESTS.rglob("test_*.py") if not path.is_relative_to(TESTS / "faults")]
    scaling = [path for path in modules if re.search(r"^from tests\.scale import", path.read_text(), re.MULTILINE)]
    assert scaling
    assert [path.name for path in scaling if not re.search(r"mark\.(scaled|sampled|faults)\(", path.read_text())] == []
