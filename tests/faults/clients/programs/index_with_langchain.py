"""LangChain checks both models, indexes 2,500 chunks in one request, and answers from the best one."""

import sys

from langchain_core.vectorstores import InMemoryVectorStore
from langchain_ollama import ChatOllama, OllamaEmbeddings

url, model, question, note = sys.argv[1:]
chunks = ["", "2024-03-01,12.50,7,north\n" * 40, *map(str, range(2497)), note]
store = InMemoryVectorStore.from_texts(chunks, OllamaEmbeddings(base_url=url, model="all-minilm", validate_model_on_init=True))
assert len(store.store) == 2500
[best] = store.similarity_search(question, k=1)
print(ChatOllama(base_url=url, model=model, validate_model_on_init=True).invoke(f"{best.page_content}\n{question}").content)
