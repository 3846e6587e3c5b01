"""`dsd-client serve` as a process."""

import json
import signal
import subprocess
import time

import httpx
import openai
import pytest

from tests.end_to_end.conftest import Commands


@pytest.fixture
def started(commands: Commands, join: list[str]) -> tuple[subprocess.Popen[str], str, str]:
    """A gateway's process, its URL, and its model."""
    process = commands.start("dsd-client", "serve", *join, "--drafter", "ngram", "--port", "0", "--json", "--seed", "3")
    assert process.stdout is not None
    ready = json.loads(process.stdout.readline())
    assert ready["event"] == "ready"
    return process, ready["url"], ready["model"]


@pytest.mark.faults("commands")
def test_serve_answers_and_exits_cleanly_on_sigterm(started: tuple[subprocess.Popen[str], str, str]) -> None:
    process, url, model = started
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none") as client:
        said = client.completions.create(model=model, prompt="the quick", max_tokens=4, temperature=1.0)
        assert said.usage is not None
        assert said.model_extra is not None
        assert said.model_extra["dsd"]["seed"] == 3
    assert httpx.get(f"{url}/ready").status_code == 200
    process.send_signal(signal.SIGTERM)
    assert process.wait(20) == 0
    assert process.stderr is not None
    assert "Traceback" not in process.stderr.read()


@pytest.mark.faults("commands")
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 0)])
def test_a_second_signal_ends_serve_and_its_streams_with_an_error(
    started: tuple[subprocess.Popen[str], str, str], number: signal.Signals, code: int
) -> None:
    process, url, model = started
    asked = {"model": model, "prompt": "the quick", "max_tokens": 400, "temperature": 1.5, "stream": True}
    with httpx.stream("POST", f"{url}/v1/completions", json=asked, timeout=20) as response:
        lines = response.iter_lines()
        next(lines)
        for _ in range(2):
            process.send_signal(number)
            time.sleep(0.1)
        *_, last = [line for line in lines if line]
    assert process.wait(20) == code
    assert process.stderr is not None
    assert "Traceback" not in process.stderr.read()
    assert "told to stop" in last


@pytest.mark.faults("commands")
def test_beyond_loopback_a_key_is_required(commands: Commands) -> None:
    assert "--api-key" in commands.run("dsd-client", "serve", "--host", "0.0.0.0", "--port", "0").assert_failed(2)
