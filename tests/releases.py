"""Runs nodes and clients from the source of a released commit, or from today's."""

import json
import os
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from testbed.processes import spawn

ROOT = Path(__file__).parents[1]
RELEASES = (
    "4dd0394", "a4d195b", "4ee3588", "0d49802", "5111c3e3", "60bcc9ec", "187da2ea", "4234d094", "6cc9b577", "51a1bf0e",
    "8752fe44", "71a823b3", "a438dea2", "5de97c0c",
)  # fmt: skip
"""The released commits, oldest first."""
PYTHON = (sys.executable, "-m")
QUESTION = "Question: Mia has 12 shells. She finds 7 more. How many shells does Mia have?\nAnswer:"


@pytest.fixture(scope="module", params=RELEASES)
def released(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the source of one release."""
    directory = tmp_path_factory.mktemp(request.param)
    archive = subprocess.run(["git", "archive", request.param], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("the history of this checkout does not reach back to the release")
    subprocess.run(["tar", "--extract", "--directory", str(directory)], input=archive.stdout, check=True)
    # A release reads its version from its installed metadata, which would otherwise be today's.
    version = tomllib.loads((directory / "pyproject.toml").read_text())["project"]["version"]
    (directory / "dsd.egg-info").write_text(f"Metadata-Version: 1.0\nName: dsd\nVersion: {version}\n")
    return directory


@contextmanager
def node(source: Path, home: Path, *options: str) -> Iterator[str]:
    """A node of the release in `source`; yields its address."""
    command = [*PYTHON, "dsd_node", "start", "--listen", "127.0.0.1:0", "--json", "--data-dir", str(home), *options]
    with spawn(command, cwd=source, env=environment(source), stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield json.loads(process.stdout.readline())["address"]


def answer(source: Path, home: Path, address: str, *options: str) -> dict[str, object]:
    command = [*PYTHON, "dsd_client", "generate", "--join", address, "--data-dir", str(home), "--json", *options]
    done = subprocess.run(
        [*command, "--max-new-tokens", "48", QUESTION],
        cwd=source,
        env=environment(source),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    found: dict[str, object] = json.loads(done.stdout)
    return found


def environment(source: Path) -> dict[str, str]:
    """An earlier release gets the wheel, since it may not know the llama.cpp that the tests use."""
    kept = {name: value for name, value in os.environ.items() if source == ROOT or name != "DSD_LLAMA_LIBRARY"}
    return kept | {"PYTHONPATH": str(source), "OMP_NUM_THREADS": "1"}
