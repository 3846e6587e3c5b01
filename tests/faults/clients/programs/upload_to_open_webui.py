"""Starts Open WebUI, and does what its page does: signs up, uploads a document of 301 chunks, and asks about it."""

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import httpx

TOPICS = (
    "Bread", "Soup", "Violin", "Garden", "Chess", "Bicycle", "Poem", "Castle",
    "Winter", "Camera", "Tennis", "Train", "Forest", "Paint", "Horse",
)  # fmt: skip
"""Among chunks of only one topic, Chroma's approximate index loses the one that differs, in about one build of 15."""

url, model, question, note = sys.argv[1:]
os.environ |= {
    "DATA_DIR": os.getcwd(), "OFFLINE_MODE": "True", "ENABLE_OPENAI_API": "False", "OLLAMA_BASE_URL": url,
    "RAG_EMBEDDING_ENGINE": "ollama", "RAG_EMBEDDING_MODEL": "all-minilm", "CHUNK_SIZE": "20", "CHUNK_OVERLAP": "0",
    "ENABLE_RETRIEVAL_QUERY_GENERATION": "False",  # The scripted model cannot write search queries.
}  # fmt: skip
server = subprocess.Popen([Path(sys.executable).with_name("open-webui"), "serve", "--host=127.0.0.1"], stdout=sys.stderr)
page = httpx.Client(base_url="http://127.0.0.1:8080", timeout=300)


def post(path, **content):
    response = page.post(path, **content)
    assert response.is_success, response.text
    return response.json()


try:
    while server.poll() is None:
        with suppress(httpx.TransportError):
            page.get("/health")
            break
        time.sleep(0.5)
    user = post("/api/v1/auths/signup", json={"name": "Mia", "email": "mia@example.org", "password": "open sesame"})
    page.headers["Authorization"] = f"Bearer {user['token']}"
    [listed] = [each["id"] for each in page.get("/api/models").json()["data"] if each["id"].removesuffix(":latest") == model]
    document = "\n\n".join([*(f"{topic} note {number}" for topic in TOPICS for number in range(20)), note])
    file = post("/api/v1/files/?process_in_background=false", files={"file": ("notes.txt", document.encode(), "text/plain")})
    chat = {"model": listed, "messages": [{"role": "user", "content": question}], "files": [{"type": "file", "id": file["id"]}]}
    print(post("/api/chat/completions", json=chat)["choices"][0]["message"]["content"])
finally:
    server.kill()
