"""Runs the Makefile's targets on a suite of one file."""

import os
import subprocess
import sys
from pathlib import Path

from tests.tiers import TESTS

PLUGINS = "tests.tiers", "tests.retries", "xdist", "rerunfailures", "timeout"


def run_make(target: str, source: str, folder: Path, *variables: str) -> subprocess.CompletedProcess[str]:
    (folder / "tests").mkdir()
    (folder / "tests/test_sample.py").write_text(source)
    (folder / "Makefile").symlink_to(TESTS.parent / "Makefile")
    options = " ".join(f"-p {plugin}" for plugin in PLUGINS)
    outer_run = ("MAKE", "PYTEST_")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(outer_run)}
    environment |= {"PYTHONPATH": str(TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": options}
    command = ["make", target, f"BIN={Path(sys.executable).parent}", "INSTALLED=", "FETCHED=", "WORKERS=1", *variables]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120)
