"""mem0 looks for its embedding model, has the chat model extract a memory, stores it, and finds it among others."""

import sys

from mem0 import Memory

url, model, question, remark = sys.argv[1:]
memory = Memory.from_config({
    "llm": {"provider": "ollama", "config": {"model": model, "ollama_base_url": url}},
    "embedder": {"provider": "ollama", "config": {"model": "all-minilm", "ollama_base_url": url}},
    "vector_store": {"provider": "qdrant", "config": {"path": "vectors", "embedding_model_dims": 384}},
})  # fmt: skip
memory.add("Bees make honey.", user_id="mia", infer=False)
memory.add(remark, user_id="mia")
print(memory.search(question, filters={"user_id": "mia"})["results"][0]["memory"])
