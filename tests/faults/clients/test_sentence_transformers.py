"""Real embedding and reranking models give the vectors and the order of sentence-transformers."""

import json
import os
import subprocess
from functools import partial

import numpy as np
import pytest
from huggingface_hub import constants, snapshot_download

from dsd_engine.loader.embedding_catalogue import DEFAULT_EMBEDDER, DEFAULT_RERANKER
from tests.client.gateway.conftest import served
from tests.faults.clients.installation import TORCH, cached, pip_install

pytestmark = pytest.mark.faults("clients")

MIN_COSINE = 0.999
QUERIES = ["How many people live in Berlin?", "what do bees make", "python function that squares a number", "Wo liegt Tokio?"]
TEXTS = [
    "Berlin had 3.7 million registered inhabitants in 2023, on an area of 891 square kilometres.",
    "Berlin is well known for its museums.",
    "New York City has over eight million people.",
    "Honey is made by bees from the nectar of flowers.",
    "Wasps build their nests from paper.",
    "def square(x):\n\treturn x * x",
    "Naïve café, 東京は日本の首都です 🙂",
    "TOKIO IST DIE HAUPTSTADT VON JAPAN!!!",
    "x",
    "The ship sailed on, and the sea was calm on that day. " * 18,
    "The ship sailed on, and the sea was calm on that day. " * 20 + "Bread needs flour, water and salt. " * 24,
]
"""sentence-transformers cuts an input of all-MiniLM-L6-v2 at 256 tokens. Only the last one is longer."""
REFERENCE = """
import json, sys
from sentence_transformers import CrossEncoder, SentenceTransformer

embedder, reranker, queries, texts = json.load(sys.stdin)
vectors = SentenceTransformer(embedder).encode(texts)
ranker = CrossEncoder(reranker)
ranks = [[(int(each["corpus_id"]), float(each["score"])) for each in ranker.rank(query, texts)] for query in queries]
print(json.dumps({"vectors": [vector.tolist() for vector in vectors], "ranks": ranks}))
"""


@pytest.fixture(scope="module")
def reference(pytestconfig):
    install = partial(pip_install, reuse_project=True)
    python = cached(install, ["sentence-transformers==6.3.0", TORCH], pytestconfig.cache) / "bin" / "python"
    files = {"allow_patterns": ["*.json", "model.safetensors"], "ignore_patterns": ["onnx/*", "openvino/*"]}
    folders = [snapshot_download(name, **files) for name in (DEFAULT_EMBEDDER, DEFAULT_RERANKER)]
    given, env = json.dumps([*folders, QUERIES, TEXTS]), os.environ | {"HF_HUB_OFFLINE": "1"}
    done = subprocess.run([python, "-c", REFERENCE], input=given, env=env, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.fixture(autouse=True)
def first_use(reference, tmp_path, monkeypatch):
    """Each model is downloaded and converted anew."""
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))


async def test_the_default_embedder_gives_the_same_vectors(reference):
    async with served(None) as running, running.openai() as openai:
        response = await openai.embeddings.create(model="all-minilm", input=TEXTS, extra_body={"truncate": True})
    cosines = (np.array([each.embedding for each in response.data]) * reference["vectors"]).sum(axis=1)
    print("smallest cosine", cosines.min())
    assert cosines.min() >= MIN_COSINE


async def test_the_default_reranker_gives_the_same_order(reference):
    async with served(None) as running, running.openai() as openai:
        for query, expected in zip(QUERIES, reference["ranks"], strict=True):
            results = (await openai.post("/rerank", body={"query": query, "documents": TEXTS}, cast_to=object))["results"]
            scores = np.array([each["relevance_score"] for each in results])
            logits = np.log(scores / (1 - scores))
            print("largest difference of logits", np.abs(logits - [logit for _, logit in expected]).max())
            assert [each["index"] for each in results] == [index for index, _ in expected]
            assert logits == pytest.approx([logit for _, logit in expected], abs=0.05)
