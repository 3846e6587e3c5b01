"""The gateway answers like Ollama and llama-server, but for the differences that HTTP.md lists."""

import asyncio
from pathlib import Path

import pytest

from tests.faults.differential import llama_server_cases, ollama_cases
from tests.faults.differential.comparison import differences, observe
from tests.faults.differential.differences import ABSENT_FIELDS, LLAMA_SERVER, OLLAMA, expected

pytestmark = pytest.mark.asyncio(loop_scope="session")

MANUAL = (Path(__file__).parents[3] / "docs/HTTP.md").read_text()


def assert_only_listed(found, listed):
    assert set(found) == listed, "it differs in " + "; ".join(
        f"{name}: {[str(one)[:150] for one in each]}" for name, each in found.items()
    )


@pytest.mark.parametrize("name", ollama_cases.CASES)
async def test_a_response_matches_ollama(ollama, dsd, name):
    assert_only_listed(await differences(ollama_cases.CASES[name], ollama, dsd), expected(OLLAMA, name))


@pytest.mark.parametrize("name", llama_server_cases.CASES)
async def test_a_response_matches_llama_server(llama_servers, dsd, name):
    case = llama_server_cases.CASES[name]
    server = llama_servers["coral" if "embedding" in case.path else "kelp"]
    assert_only_listed(await differences(case, server, dsd), expected(LLAMA_SERVER, name))


async def test_every_model_is_listed_under_its_name_in_ollama(ollama, dsd):
    theirs, ours = [{each["name"] for each in (await http.get("/api/tags")).json()["models"]} for http in (ollama, dsd)]
    assert {"kelp:latest", "coral:latest"} == theirs <= ours


async def test_a_burst_of_120_prompts_gets_the_same_texts(ollama, dsd):
    cases = [ollama_cases.generate(prompt=str(number), raw=True) for number in range(120)]
    theirs, ours = [await asyncio.gather(*(observe(case, http) for case in cases)) for http in (ollama, dsd)]
    assert {each["status"] for each in theirs + ours} == {200}
    assert [each["text"] for each in ours] == [each["text"] for each in theirs]


async def test_the_table_of_the_manual_has_exactly_these_differences():
    table = MANUAL.partition("## Differences from Ollama and llama-server")[2].partition("\n## ")[0]
    rows = [line.split("|")[1].strip() for line in table.splitlines() if line.startswith("| ")][1:]
    assert set(rows) == {*OLLAMA, *LLAMA_SERVER}
    assert [name for names in ABSENT_FIELDS.values() for name in names if f"`{name}`" not in table] == []
    for listed, cases in (OLLAMA, ollama_cases.CASES), (LLAMA_SERVER, llama_server_cases.CASES):
        assert {name for names in listed.values() for name in names} < set(cases)
