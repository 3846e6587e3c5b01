"""Embedding models of every kind and source: their pooling, their memory, and what happens when they fail."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from dsd_client import Client, DsdError, InvalidWeights, ModelNotFound, OutOfCapacity, UnsupportedModel
from dsd_client.embeddings import embedder as embedder_module
from dsd_client.embeddings.embedder import Embedder
from dsd_engine.llama_cpp.embeddings.source import ModelSource, provide
from dsd_engine.llama_cpp.worker.embeddings import server
from testbed.reference.portable_file import write_portable
from tests.client.embeddings.tiny_encoders import CONTEXT, TEXTS, WIDTH, TinyEncoder, assert_same_vectors
from tests.conftest import eventually

pytestmark = pytest.mark.faults("gguf")

LOWER = [text.lower() for text in TEXTS]


def converted(model):
    file = provide(ModelSource(str(model)), lambda loaded, total: None)
    file.lease.close()
    return file.path


def worker_of(embedder):
    [model] = embedder._models.values()
    return model.encoder._worker.pid


@pytest.mark.parametrize(("pooling", "family"), [("cls_token", "bert"), ("lasttoken", "bert"), ("mean_tokens", "xlm-roberta")])
async def test_pooling_follows_the_model(embedder, quiet, tmp_path, pooling, family):
    model = TinyEncoder(tmp_path, pooling, family)
    assert_same_vectors((await embedder.embed(TEXTS, str(model))).vectors, model.vectors(TEXTS))


async def test_a_reranker_without_token_types_gives_the_scores_of_transformers(embedder, quiet, tmp_path):
    model = TinyEncoder(tmp_path, "rank", "xlm-roberta")
    ranked = sorted((await embedder.rerank("why?", TEXTS, str(model))).documents, key=lambda each: each.index)
    assert [each.score for each in ranked] == pytest.approx(model.scores("why?", TEXTS), abs=2e-3)


async def test_gguf_files_of_lm_studio_are_offered_and_use_their_own_vocabulary(encoder, reranker, empty_caches):
    (folder := empty_caches / ".lmstudio/models/someone/tiny").mkdir(parents=True)
    write_portable(converted(encoder), folder / "vectors.gguf")
    write_portable(converted(reranker), folder / "ranks.gguf")
    public = Embedder(offered=[])
    try:
        assert_same_vectors((await public.embed(LOWER, "vectors")).vectors, encoder.vectors(LOWER))
        ranked = sorted((await public.rerank("why?", LOWER, "ranks")).documents, key=lambda each: each.index)
        assert [each.score for each in ranked] == pytest.approx(reranker.scores("why?", LOWER), abs=2e-3)
    finally:
        await public.close()


async def test_a_cached_checkpoint_is_offered_and_a_half_stored_one_gets_a_clear_error(encoder, empty_caches):
    snapshot = empty_caches / "hub/models--someone--tiny/snapshots" / ("0" * 40)
    shutil.copytree(encoder.directory, snapshot)
    first, second = Embedder(offered=[]), Embedder(offered=[])
    try:
        assert_same_vectors((await first.embed(TEXTS, "someone/tiny")).vectors, encoder.vectors(TEXTS))
    finally:
        await first.close()
    stored = converted("someone/tiny")
    os.truncate(stored, stored.stat().st_size // 2)
    (snapshot / "model.safetensors").unlink()
    with pytest.raises(ModelNotFound, match=r"only partly stored .* starts no download"):
        await second.embed(TEXTS, "someone/tiny")
    await second.close()


async def test_the_sdk_embeds_and_reranks_beside_a_running_completion(one_stage, target, prompt, encoder, reranker):
    async with Client(one_stage.addresses, str(target), "none") as client:
        result, vectors = await asyncio.gather(client.generate(prompt, max_tokens=20), client.embed(TEXTS, model=str(encoder)))
        target.greedy(prompt, 20).assert_same(result.token_ids)
        assert_same_vectors(vectors, encoder.vectors(TEXTS))
        assert vectors.dtype == np.float32
        assert_same_vectors(await client.embed("a", model=encoder.directory), encoder.vectors(["a"])[0])
        [best] = await client.rerank("why?", TEXTS, model=str(reranker), top_n=1)
        assert best.text == TEXTS[reranker.scores("why?", TEXTS).argmax()]
        assert len(await client.embed(["a"] * 10_000, model=str(encoder))) == 10_000


async def test_the_worker_yields_memory_first_restarts_after_a_kill_and_ends_when_idle(embedder, encoder, monkeypatch):
    await embedder.embed(["a"], str(encoder))
    assert Path(f"/proc/{worker_of(embedder)}/oom_score_adj").read_text() == "1000\n"  # noqa: ASYNC240
    os.kill(worker_of(embedder), signal.SIGKILL)
    await eventually(lambda: next(iter(embedder._models.values())).encoder._worker.ended)
    monkeypatch.setattr(embedder_module, "IDLE_SECONDS", 0.05)
    assert_same_vectors((await embedder.embed(["a"], str(encoder))).vectors, encoder.vectors(["a"]))
    process = Path(f"/proc/{worker_of(embedder)}")
    await eventually(lambda: not process.exists())
    assert embedder.loaded == []


def test_a_model_is_refused_unless_it_fits_in_free_memory(encoder, monkeypatch, tmp_path):
    monkeypatch.setattr(server, "usable_bytes", lambda: 1000)
    monkeypatch.setattr(server, "OOM_SCORE", tmp_path / "score")
    unused = type("Library", (), {"calls": type("Calls", (), {"declare": lambda signatures: None})})
    with pytest.raises(OutOfCapacity, match=r"tiny needs .* to load"):
        server.EncoderServer(unused, converted(encoder), "tiny")


def edit(name, **changes):
    return lambda folder: (folder / name).write_text(json.dumps(json.loads((folder / name).read_text()) | changes))


@pytest.mark.parametrize(
    ("damage", "error", "cause"),
    [
        (edit("config.json", model_type="mpnet"), UnsupportedModel, "'mpnet' is not converted"),
        (edit("config.json", hidden_size="wide"), InvalidWeights, "does not describe the model"),
        (edit("config.json", hidden_size=64), DsdError, "load"),
        (edit("1_Pooling/config.json", pooling_mode_max_tokens=True), UnsupportedModel, "the pooling"),
        (edit("tokenizer.json", model=7), InvalidWeights, "tokenizer.json cannot be read"),
        (lambda folder: (folder / "config.json").write_text('{\n"a": 1,\n}'), InvalidWeights, "line [23], column"),
        (lambda folder: (folder / "modules.json").write_text("[7]"), InvalidWeights, "modules.json"),
        (lambda folder: os.truncate(folder / "model.safetensors", 9000), InvalidWeights, "model.safetensors"),
    ],
)
async def test_a_damaged_or_unsupported_model_gets_a_clear_error(embedder, encoder, tmp_path, damage, error, cause):
    damage(shutil.copytree(encoder.directory, tmp_path / "model"))
    with pytest.raises(error, match=cause):
        await embedder.embed(["a"], str(tmp_path / "model"))


@pytest.mark.parametrize(
    ("file", "key"), [("sentence_bert_config.json", "max_seq_length"), ("tokenizer_config.json", "model_max_length")]
)
async def test_only_truncate_cuts_a_text_where_sentence_transformers_does(embedder, encoder, tmp_path, caplog, file, key):
    model = shutil.copytree(encoder.directory, tmp_path / "model")
    (model / file).write_text(json.dumps({key: 5}))
    for truncate, read in ((None, "a b c d e"), (True, "a b c"), (False, "a b c d e")):
        embedded = await embedder.embed(["a b c d e"], str(model), truncate=truncate)
        assert_same_vectors(embedded.vectors, encoder.vectors([read]))
        assert embedded.truncated == ([0] if truncate else [])
    assert "truncated 1 of 1 inputs to 5 tokens" in caplog.text


async def test_a_text_is_lowered_if_sentence_transformers_does(embedder, encoder, tmp_path):
    model = shutil.copytree(encoder.directory, tmp_path / "model")
    (model / "sentence_bert_config.json").write_text('{"do_lower_case": true}')
    assert_same_vectors((await embedder.embed(TEXTS, str(model))).vectors, encoder.vectors(LOWER))


@pytest.mark.parametrize("change", [{"model_type": "mpnet"}, {"hidden_act": "relu"}])
async def test_an_unsupported_model_is_not_listed_and_is_refused_if_offered(encoder, empty_caches, tmp_path, change):
    snapshot = empty_caches / f"hub/models--odd--{min(change)}/snapshots" / ("0" * 40)
    edit("config.json", **change)(shutil.copytree(encoder.directory, snapshot))
    assert not [model for model in await Embedder([]).models() if model.name.startswith("odd/")]
    options = ["--join=127.0.0.1:1", f"--data-dir={tmp_path}", f"--embedding-model={snapshot}"]
    command = [sys.executable, "-m", "dsd_client", "serve", *options]
    ended = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=100)
    assert ended.returncode == UnsupportedModel.exit_code
    assert "--embedding-model: " in ended.stderr


async def test_offered_models_are_described_and_an_unreachable_one_only_warns(encoder, reranker, caplog):
    public = Embedder([str(encoder), str(reranker), "someone/offline"])
    await public.check_offered()
    described = [(model.is_reranker, model.width, model.context_length) for model in await public.models()]
    assert described[:3] == [(False, WIDTH, CONTEXT), (True, WIDTH, CONTEXT), (False, 0, 0)]
    assert "someone/offline is not available now" in caplog.text


BOTH_KERNELS = """
import json, sys
from pathlib import Path
from dsd_engine.llama_cpp.worker.embeddings.server import EncoderServer
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.native import library

server = EncoderServer(library.open_library(library.find()), Path(sys.argv[1]), "tiny")
tokens, lengths = server._tokenize(Message("", dict(texts=sys.argv[2:], query=None, limit=512, max_text_tokens=None))).arrays
for server._is_blas_faster in (False, True, True, False):
    print(json.dumps(server._compute(Message("", {}, [tokens, lengths[:, :2]])).arrays[0].tolist()))
"""


def test_blas_gives_the_vectors_of_transformers_and_restores_the_graph(encoder):
    """Three threads divide no matrix evenly."""
    command = [sys.executable, "-c", BOTH_KERNELS, converted(encoder), *TEXTS]
    printed = subprocess.check_output(command, env=os.environ | {"OMP_NUM_THREADS": "3"}, timeout=100)
    before, first, second, after = map(json.loads, printed.splitlines())
    assert before == after != first == second
    assert_same_vectors(first / np.linalg.norm(first, axis=1, keepdims=True), encoder.vectors(TEXTS))
