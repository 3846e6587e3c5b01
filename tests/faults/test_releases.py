"""Nodes and clients of each release and of today make one swarm, whoever began it and whoever asks."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dsd_core.old_names import MODULES
from tests.faults.released_names import missing_names

ROOT = Path(__file__).parents[2]
RELEASES = ("4dd0394", "a4d195b")
PYTHON = (sys.executable, "-s", "-m")
"""Spelt so that a process of its own begins, and none is forked from one that knows today's code (`tests/zygote.py`)."""
QUESTION = "Question: Mia has 12 shells. She finds 7 more. How many shells does Mia have?\nAnswer:"


@pytest.fixture(scope="module", params=RELEASES)
def released(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the source of one release."""
    directory = tmp_path_factory.mktemp(request.param)
    archive = subprocess.run(["git", "archive", request.param], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("the history of this checkout does not reach back to the release")
    subprocess.run(["tar", "--extract", "--directory", str(directory)], input=archive.stdout, check=True)
    return directory


@contextmanager
def node(source: Path, home: Path, *options: str) -> Iterator[str]:
    """A node of the release in `source`; yields its address."""
    command = [*PYTHON, "dsd_node", "start", "--listen", "127.0.0.1:0", "--json", "--data-dir", str(home), *options]
    process = subprocess.Popen(command, cwd=source, env=environment(source), stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        yield json.loads(process.stdout.readline())["address"]
    finally:
        process.terminate()
        process.communicate()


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
    return os.environ | {"PYTHONPATH": str(source), "OMP_NUM_THREADS": "1"}


@pytest.mark.parametrize("is_new_first", [True, False], ids=["today's began it", "the release began it"])
def test_they_answer_alike_in_one_swarm(released: Path, tmp_path: Path, is_new_first: bool) -> None:
    first, second = (ROOT, released) if is_new_first else (released, ROOT)
    with (
        node(first, tmp_path / "first", "--layers", "0:4") as seed,
        node(second, tmp_path / "second", "--layers", "4:8", "--join", seed),
    ):
        for options in ((), ("--speculation", "off"), ("--temperature", "0.8", "--seed", "7")):
            old, new = (answer(source, tmp_path / source.name, seed, *options) for source in (released, ROOT))
            assert old["token_ids"] == new["token_ids"]


def test_todays_programs_go_on_with_what_a_release_has_stored(released: Path, tmp_path: Path) -> None:
    """A node keeps its key, and with it its place in tokens and in what others remember; a client finds the swarm again."""
    at_node, at_client = tmp_path / "node", tmp_path / "client"
    with node(released, at_node) as address:
        asked = answer(released, at_client, address)
        key, port = (at_node / "identity.key").read_bytes(), address.rpartition(":")[2]
    stored = {path.relative_to(at_client) for path in at_client.rglob("*") if path.is_file()}
    assert stored, "the release remembers whom it met"
    with node(ROOT, at_node, "--listen", f"127.0.0.1:{port}"):
        assert (at_node / "identity.key").read_bytes() == key
        again = subprocess.run(
            [*PYTHON, "dsd_client", "generate", "--data-dir", str(at_client), "--json", "--max-new-tokens", "48", QUESTION],
            cwd=ROOT,
            env=environment(ROOT),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert again.returncode == 0, again.stderr
        assert json.loads(again.stdout)["token_ids"] == asked["token_ids"]
    assert stored <= {path.relative_to(at_client) for path in at_client.rglob("*")}, "nothing of it is lost"


@pytest.mark.parametrize("old", MODULES)
def test_an_old_path_works_as_the_first_import_of_a_process(old: str) -> None:
    done = subprocess.run([sys.executable, "-s", "-c", f"import {old}"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_the_names_of_a_release_are_still_there(released: Path) -> None:
    removed = (Path(__file__).parent / "removed_internals.txt").read_text().splitlines()
    expected = [name for release, name in map(str.split, removed) if released.name.startswith(release)]
    assert list(missing_names(released)) == expected
