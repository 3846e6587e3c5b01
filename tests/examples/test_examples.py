"""Every example runs against local nodes and a gateway."""

import json
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import httpx
import pytest
import pytest_asyncio

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_core.network.http_server import listen
from dsd_engine.weights import toy_model
from testbed.processes import spawn
from tests.client.gateway.scripted import events_in
from tests.zygote import ONLINE_PYTHON

ROOT = Path(__file__).parents[2]
TESTED_APART = {"chain.py", "classify.py", "search.py", "extract.py", "rounds.py", "agent.py", "web_app.py", "plugins.py"}
"""chain.py needs LangChain, so tests/faults/clients installs that and runs it. The others have their own tests."""
EXAMPLES = {path.name for path in (ROOT / "examples").glob("*.py")} - TESTED_APART
RESULTS = {"ask.py": [42], "blocking.py": [42, 30], "openai_client.py": [42], "stream.py": [11]}
"""The correct results of each example's word problems."""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def nodes() -> AsyncIterator[LocalSwarm]:
    async with LocalSwarm(str(toy_model.TARGET), ["0:4", "4:8"], threads=1) as swarm:
        yield swarm


@pytest.fixture(scope="module")
def gateway(nodes: LocalSwarm) -> Iterator[str]:
    """Start a gateway and yield its URL."""
    joins = [word for join in nodes.joins for word in ("--join", join)]
    command = [sys.executable, "-m", "dsd_client", "serve", *joins, "--port", "0", "--json"]
    with spawn(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield json.loads(process.stdout.readline())["url"]


@pytest.mark.faults("commands")
@pytest.mark.parametrize("name", sorted(EXAMPLES))
def test_every_example_runs_and_prints_the_expected_results(nodes: LocalSwarm, gateway: str, name: str) -> None:
    arguments = [gateway] if name == "openai_client.py" else nodes.joins
    done = subprocess.run(
        [sys.executable, str(ROOT / "examples" / name), *arguments],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    assert [int(result) for result in re.findall(r"#### (\d+)", done.stdout)] == RESULTS[name], done.stdout


@pytest.mark.faults("commands")
def test_the_extraction_prints_an_outcome_for_each_record_in_order(nodes: LocalSwarm) -> None:
    env = os.environ | {"PYTHONPATH": str(ROOT), "DSD_JOIN": " ".join(nodes.joins)}
    done = subprocess.run([sys.executable, ROOT / "examples/extract.py"], env=env, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    outcomes = re.findall(r"^(\w+) .* -> (?:customer=|None)", done.stdout, re.MULTILINE)  # The toy may never end a string.
    assert outcomes == ["Ada", "Ben", "Cleo"], done.stdout


@pytest.mark.faults("commands")
def test_the_plugins_draft_weigh_and_accept_in_under_sixty_lines(nodes: LocalSwarm) -> None:
    example, env = ROOT / "examples/plugins.py", os.environ | {"PYTHONPATH": str(ROOT), "DSD_JOIN": " ".join(nodes.joins)}
    command = [sys.executable, example, "Mia has 17 shells. She finds 25 more. How many shells does Mia have?"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    drafts = re.findall(r"importance (\S+)  gap (\S+) +(\w+)$", done.stdout, re.MULTILINE)
    assert {"accepted", "rejected"} <= {fate for *_, fate in drafts}, done.stdout
    assert all(gap == "0.00" for _, gap, fate in drafts if fate == "accepted")
    assert all(float(importance) <= 0.5 for importance, _, fate in drafts if fate == "relaxed")
    assert len(example.read_text().splitlines()) < 60


@pytest.mark.faults("commands")
def test_the_document_search_finds_the_paragraph_that_answers(nodes: LocalSwarm, tmp_path: Path) -> None:
    (tmp_path / "beach.md").write_text("The tide is low at noon.\n\nMia has 17 shells. She finds 25 more.\n\n\n\nTom swims.")
    (tmp_path / "ships.txt").write_text("\n\n".join(f"On day {day} the ship sailed {day * 7} miles." for day in range(40)))
    (tmp_path / "long.txt").write_text("Bread needs flour, water and salt. " * 200)
    command = [*ONLINE_PYTHON, str(ROOT / "examples/search.py"), str(tmp_path), "How many shells does Mia have?", *nodes.joins]
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stderr
    best, second, *answer = done.stdout.splitlines()
    assert best.endswith(" beach.md: Mia has 17 shells. She finds 25 more.")
    assert float(best.split()[0]) > 0.9 > 0.1 > float(second.split()[0])
    assert "".join(answer).strip()


@pytest.mark.faults("commands")
def test_the_web_app_serves_on_after_browsers_leave_and_reports_errors(nodes: LocalSwarm) -> None:
    env = os.environ | {"PYTHONPATH": str(ROOT), "DSD_JOIN": " ".join(nodes.joins)}

    def question(text: str, role: str = "user") -> dict[str, object]:
        return {"user": "mia", "messages": [{"role": role, "content": text}], "max_tokens": 24}

    shells = question("Mia has 17 shells. She finds 25 more. How many shells does Mia have?")
    with listen("127.0.0.1", 0) as listener, httpx.Client(base_url=f"http://127.0.0.1:{listener.getsockname()[1]}") as http:
        command = [sys.executable, "-m", "uvicorn", "--app-dir", ROOT / "examples", "--fd", str(listener.fileno())]
        with spawn([*command, "web_app:app"], env=env, pass_fds=[listener.fileno()]):
            http.timeout = 60
            for _ in range(10):
                with http.stream("POST", "/chat", json=shells) as response:
                    assert next(response.iter_text())
            *chunks, end = events_in(http.post("/chat", json=shells).text.splitlines())
            assert "".join(chunk["text"] for chunk in chunks).strip()
            assert 0 < end["tokens"] <= 24
            [failure] = events_in(http.post("/chat", json=question("1 2 3 " * 2000)).text.splitlines())
            assert ("context length" in failure["error"], failure["retry"]) == (True, False)
            assert http.post("/chat", json=question("hi", role="nobody")).status_code == 422
