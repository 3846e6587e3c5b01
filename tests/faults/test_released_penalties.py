"""A penalty's window in a swarm with 0.5.0, whose stages would ignore it."""

import httpx
import pytest

from dsd_client.client import Client
from tests.client.gateway.conftest import served
from tests.releases import QUESTION, ROOT, node

pytestmark = pytest.mark.faults("releases")

BEFORE_WINDOWS = "60bcc9ec"


async def responses(first, last, directory):
    """Return the responses of a pipeline of two releases for a window of 1, the whole context, and Ollama's default."""
    with (
        node(first, directory / "first", "--layers", "0:4") as seed,
        node(last, directory / "last", "--layers", "4:8", "--join", seed) as other,
    ):
        async with Client([seed, other]) as client, served(client) as gateway, httpx.AsyncClient(timeout=120) as http:
            body = {"prompt": QUESTION, "raw": True, "stream": False}
            options = {"temperature": 0, "num_predict": 24, "repeat_penalty": 5}
            return [
                await http.post(f"{gateway.url}/api/generate", json=body | {"options": options | {"repeat_last_n": window}})
                for window in (1, -1, None)
            ]


@pytest.mark.parametrize("released", [BEFORE_WINDOWS], indirect=True)
async def test_only_the_last_stage_needs_to_know_a_window(released, tmp_path, caplog):
    windowed, whole, _ = (each.json()["response"] for each in await responses(released, ROOT, tmp_path / "new"))
    assert windowed != whole
    assert "update DSD" not in caplog.text

    refused, *others = await responses(ROOT, released, tmp_path / "old")
    assert "too old for a penalty's window; update DSD there" in refused.json()["error"]
    assert [each.json()["response"] for each in others] == [whole, whole]
    assert "a penalty covers the whole context" in caplog.text


@pytest.mark.parametrize("released", [BEFORE_WINDOWS], indirect=True)
@pytest.mark.parametrize(("layers", "is_usable"), [("4:8", False), ("0:8", True)])
async def test_the_default_window_needs_a_whole_pipeline_that_has_it(released, tmp_path, caplog, layers, is_usable):
    with (
        node(released, tmp_path / "old", "--layers", "0:8") as old,
        node(ROOT, tmp_path / "new", "--layers", layers, "--join", old) as new,
    ):
        async with Client([old, new]) as client, served(client) as gateway, httpx.AsyncClient(timeout=120) as http:
            body = {"prompt": QUESTION, "raw": True, "stream": False, "options": {"num_predict": 2, "repeat_penalty": 1.1}}
            response = (await http.post(f"{gateway.url}/api/generate", json=body)).raise_for_status()
    assert response.json()["dsd"]["route"] == [new if is_usable else old]
    assert ("a penalty covers the whole context" in caplog.text) != is_usable
