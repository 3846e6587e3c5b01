"""Answer a question from the text files of a folder: embed their paragraphs, rerank the nearest, and ask the swarm's model.

    python examples/search.py FOLDER "QUESTION" 127.0.0.1:4100
"""

import sys
from pathlib import Path

from dsd_client import DsdError, SyncClient

CANDIDATES, SOURCES = 20, 2
"""Embeddings find the candidates quickly. The reranker, which is slower and more exact, chooses the sources among them."""


def paragraphs(folder: Path) -> list[tuple[str, str]]:
    """Return each paragraph with the name of its file."""
    files = sorted(path for path in folder.rglob("*") if path.suffix in (".md", ".txt") and path.is_file())
    parts = [(path.name, part.strip()) for path in files for part in path.read_text("utf-8", "replace").split("\n\n")]
    return [(name, text) for name, text in parts if text]


def main(folder: str, question: str, *join: str) -> None:
    if not (found := paragraphs(Path(folder))):
        sys.exit(f"{folder} has no text in .md or .txt files")
    with SyncClient(join=join) as client:
        index = client.embed([text for _, text in found], truncate=True)  # [paragraphs, width]; numpy.save can keep it
        cosines = index @ client.embed(question)
        nearest = [found[row] for row in cosines.argsort()[::-1][:CANDIDATES]]
        sources = client.rerank(question, [text for _, text in nearest], top_n=SOURCES, truncate=True)
        for source in sources:
            print(f"{source.score:.2f} {nearest[source.index][0]}: {source.text[:80]}")
        prompt = "\n\n".join([*(source.text for source in sources), question])
        for chunk in client.stream_chat(prompt, temperature=0, max_tokens=96):
            print(chunk.text, end="", flush=True)
        print()


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    try:
        main(*sys.argv[1:])
    except DsdError as error:
        sys.exit(str(error))
