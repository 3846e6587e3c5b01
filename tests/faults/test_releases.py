"""Nodes and clients of each release and of the current code form one swarm, whichever founded it."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults import public_api
from tests.releases import PYTHON, QUESTION, RELEASES, ROOT, answer, environment, node

pytestmark = pytest.mark.faults("releases")

ROTATING_BUT_THE_LATEST = [*(pytest.param(commit, marks=pytest.mark.rotating) for commit in RELEASES[:-1]), RELEASES[-1]]


@pytest.mark.parametrize(
    "is_new_first",
    [pytest.param(True, id="today's began it"), pytest.param(False, id="the release began it", marks=pytest.mark.rotating)],
)
def test_released_and_current_clients_get_the_same_tokens_from_a_mixed_swarm(
    released: Path, tmp_path: Path, is_new_first: bool
) -> None:
    first, second = (ROOT, released) if is_new_first else (released, ROOT)
    with (
        node(first, tmp_path / "first", "--layers", "0:4") as seed,
        node(second, tmp_path / "second", "--layers", "4:8", "--join", seed),
    ):
        for options in ((), ("--speculation", "off"), ("--temperature", "0.8", "--seed", "7")):
            old, new = (answer(source, tmp_path / source.name, seed, *options) for source in (released, ROOT))
            assert old["token_ids"] == new["token_ids"]


@pytest.mark.parametrize("released", RELEASES[-1:], indirect=True)
def test_a_mixed_swarm_also_works_if_no_program_is_forked(released: Path, tmp_path: Path, true_starts: None) -> None:
    with (
        node(ROOT, tmp_path / "first", "--layers", "0:4") as seed,
        node(released, tmp_path / "second", "--layers", "4:8", "--join", seed),
    ):
        old, new = (answer(source, tmp_path / source.name, seed) for source in (released, ROOT))
    assert old["token_ids"] == new["token_ids"]


@pytest.mark.parametrize("released", ROTATING_BUT_THE_LATEST, indirect=True)
def test_current_code_reuses_the_data_directories_of_a_release(released: Path, tmp_path: Path) -> None:
    """A node keeps its key, so join tokens and peers' pins stay valid. A client finds the swarm again."""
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


@pytest.mark.parametrize("released", ROTATING_BUT_THE_LATEST, indirect=True)
def test_the_public_api_of_a_release_still_works(released: Path) -> None:
    command = [sys.executable, "-s", "-P", public_api.__file__]
    old = set(subprocess.check_output(command, cwd=released, env=environment(released), text=True).splitlines())
    new = set(public_api.public_api())
    assert "Client.generate(prompt@1)" in old
    old.discard("errors.PromptTooLong(message@1)")  # `*args` takes it, as tests/core/test_errors.py checks.
    removed = [line for line in old - new if "(+" not in line]
    newly_required = [line for line in new - old if "(+" in line and line.partition("(")[0] in old]
    assert sorted(removed + newly_required) == []
