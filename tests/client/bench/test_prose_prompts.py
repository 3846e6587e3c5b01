"""`bench adaptive` on prose: the chat template, and answers that are empty."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from dsd_client.bench.comparison import Answer, ChatPrompt
from dsd_client.commands import bench
from dsd_client.results import Stats
from dsd_client.target_model import TargetModel
from dsd_engine.weights import toy_model

NOTHING = Stats(**dict.fromkeys(Stats.__slots__, 0) | {"new_tokens": 1, "drafts": {}, "relaxed_note": ""})


@pytest.fixture
def asked(monkeypatch):
    """The prompts that a swarm gets, whose model ends every answer at once."""
    prompts, client = [], MagicMock(target=TargetModel.load(toy_model.TARGET_NAME), context_length=AsyncMock(return_value=256))
    client.__aenter__.return_value = client

    async def answer(_, prompt, *__):
        prompts.append(prompt)
        return Answer(0.0, 0, (0,), NOTHING)

    monkeypatch.setattr(bench, "Client", lambda **_: client)
    monkeypatch.setattr("dsd_client.bench.comparison._answer", answer)
    return SimpleNamespace(prompts=prompts, target=client.target)


@pytest.mark.faults("commands")
async def test_prose_gets_the_chat_template_and_empty_answers_get_a_warning(asked, tmp_path, capsys):
    (path := tmp_path / "prose.jsonl").write_text('"Why is the sea salty?"\n')
    options = SimpleNamespace(client={}, conversation={"lookahead": None}, max_new_tokens=8, stop=(), sampling={})
    await bench.bench_adaptive(options, bench.Bench(path, 8, 1, None, as_json=False), [2.0], 1.0)
    assert all(isinstance(prompt, ChatPrompt) for prompt in asked.prompts)
    assert "Question: Why is the sea salty?\nAnswer:" in asked.target.tokenizer.decode(asked.prompts[0])
    printed = capsys.readouterr()
    assert "1 of 1 prompts got an empty answer" in printed.err
    assert "100.0%" not in printed.out
    assert " 0.0 " not in printed.out
