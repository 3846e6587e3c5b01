"""The benchmark of a drafter with another tokenizer runs."""

import json

import pytest

from benchmarks.drafts import translation
from tests.benchmarks.test_devices import rows_of
from tests.client.drafters.test_translated_drafter import foreign  # noqa: F401
from tests.engine.weights.gguf.twin import Twin

pytestmark = pytest.mark.faults("benchmarks")


async def test_acceptance_records_the_answers_once(target, foreign, tmp_path, capsys):  # noqa: F811
    (tmp_path / "humaneval.jsonl").write_text(json.dumps({"prompt": "One day"}))
    models = ["--target", str(target), "--drafter", str(foreign), "--data", str(tmp_path), "--answers", str(tmp_path / "kept")]
    for tokens in ("8", "99"):
        await translation.main(["acceptance", *models, "--datasets", "humaneval", "--prompts", "1", "--tokens", tokens])
        [[steps, right, *_]] = rows_of(capsys.readouterr().out)
        assert (steps, float(right) > 0) == ("8", True)


async def test_a_model_that_knows_the_text_is_right_through_the_translation(target, foreign, tmp_path, capsys):  # noqa: F811
    (tmp_path / "text").write_text("One day, the cat said 你好 to the dog.", "utf-8")
    files = [str(Twin.of(model, tmp_path / name)) for model, name in ((foreign, "draft.gguf"), (target, "target.gguf"))]
    await translation.main(["tables", *files, "--texts", str(tmp_path / "text")])
    costs, steps = rows_of(capsys.readouterr().out)
    assert float(costs[3]) > 0
    assert float(steps[3]) > 0.8
