"""`.ci/lint` finds the shell scripts by itself, and a linter cannot go missing in CI unnoticed."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


@pytest.fixture
def checkout(tmp_path):
    """A tree with `.ci/lint`, and an ignored `bin` that has the script's tools but no linter and no micromamba."""
    for folder in (".ci", "bin"):
        (tmp_path / folder).mkdir()
    shutil.copy(ROOT / ".ci/lint", tmp_path / ".ci")
    (tmp_path / ".gitignore").write_text("bin/\n")
    for tool in ("dirname", "git", "sed", "sort", "tr", "xargs"):
        (tmp_path / "bin" / tool).symlink_to(shutil.which(tool))
    return tmp_path


def lint(checkout, **environment):
    environment["PATH"] = str(checkout / "bin")
    return subprocess.run([checkout / ".ci/lint"], env=environment, capture_output=True, text=True, timeout=60)


def install_stub(checkout, linter, command):
    path = checkout / "bin" / linter
    path.write_text(f"#!/bin/sh\n{command}\n")
    path.chmod(0o755)


@pytest.mark.parametrize(("environment", "code"), [({}, 0), ({"CI": "true"}, 1)])
def test_a_missing_linter_is_named_in_one_line_and_fails_only_in_ci(checkout, environment, code):
    install_stub(checkout, "biome", "exit 0")
    done = lint(checkout, **environment)
    [line] = done.stderr.splitlines()
    assert "install micromamba, or shellcheck" in line
    assert done.returncode == code


@pytest.mark.parametrize("failing", ["biome", "shellcheck"])
def test_a_finding_of_either_linter_fails_the_run(checkout, failing):
    for linter in ("biome", "shellcheck"):
        install_stub(checkout, linter, f"exit {int(linter == failing)}")
    assert lint(checkout).returncode == 1


def test_shell_scripts_are_found_by_extension_or_first_line(checkout):
    install_stub(checkout, "shellcheck", r'printf "%s\n" "$@"')
    (checkout / "with space.sh").write_text("true\n")
    (checkout / "deploy").write_text("#!/usr/bin/env bash\n")
    (checkout / "program.py").write_text('#!/usr/bin/env python3\nSCRIPT = """\n#!/bin/sh\n"""\n')
    assert lint(checkout).stdout.splitlines() == [".ci/lint", "deploy", "with space.sh"]
