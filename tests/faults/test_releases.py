"""Today's code opens the data directories of every release, and keeps the public API of the latest."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults import public_api
from tests.releases import PYTHON, QUESTION, RELEASES, ROOT, answer, environment, node

pytestmark = pytest.mark.faults("releases")

ROTATING_BUT_THE_LATEST = [*(pytest.param(commit, marks=pytest.mark.rotating) for commit in RELEASES[:-1]), RELEASES[-1]]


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


def printed_api(checkout: Path, *options: str) -> set[str]:
    command = [sys.executable, "-s", "-P", public_api.__file__, *options]
    return set(subprocess.check_output(command, cwd=checkout, env=environment(checkout), text=True).splitlines())


def promises_docstrings(checkout: Path) -> bool:
    return "this manual or their docstrings name" in (checkout / "docs/PYTHON.md").read_text("utf-8")


def documented_api(api: set[str], checkout: Path) -> set[str]:
    """Return the lines of `api` whose members the manual, an example or a promised docstring of `checkout` names."""
    pages = [checkout / "README.md", *checkout.glob("docs/*.md"), *checkout.glob("examples/*.py")]
    words = set(re.findall(r"\w+", " ".join(page.read_text("utf-8") for page in pages)))
    if promises_docstrings(checkout):
        words |= printed_api(checkout, "--docstrings")
    words -= {"images", "pause", "question", "resume"}  # These are only prose there, and no members of `Client`.
    named = {line for line in api if re.match(r"[\w.]+", line)[0].rpartition(".")[2] in words}
    # The constructors of errors are not documented, though their classes are.
    return {line for line in named if not re.match(r"(errors\.\w+|PromptTooLong)\(", line)}


def test_the_next_release_must_keep_the_fields_that_only_docstrings_name() -> None:
    documented = documented_api(set(public_api.public_api()), ROOT)
    assert {"Stats.late_frames", "PeerView.lacks_replica", "Result.stop_string"} <= documented


@pytest.mark.parametrize("released", RELEASES[-1:], indirect=True)
def test_the_public_api_of_the_latest_release_still_works(released: Path) -> None:
    old = printed_api(released)
    new = set(public_api.public_api())
    documented = documented_api(old, released)
    assert {"Client.default_max_tokens", "Client.generate(prompt@1)"} <= documented
    removed = [line for line in documented - new if "(+" not in line]
    newly_required = [line for line in new - old if "(+" in line and line.partition("(")[0] in old]
    assert sorted(removed + newly_required) == []
