"""Label each row of a JSON Lines file, such as {"text": "Great boat!"}. After Ctrl-C or a failure, run it again to continue.

    python examples/classify.py reviews.jsonl

Where `dsd up` does not run, add the swarm's address or code. In a notebook, write %run instead of python.
reviews.labels.jsonl gets a label or an error for each line number.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ValidationError
from tqdm import tqdm

from dsd_client import DsdError, PromptTooLong, SyncClient, UsageError

SYSTEM = {"role": "system", "content": "Classify the sentiment of the user's review as positive, negative or neutral."}
CONCURRENCY = 16
"""The most requests at a time. Nodes compute them in batches, and queue those that their KV cache cannot hold."""
MAX_TOKENS = 1024
"""The limit for one answer. It suffices for models that always reason, such as gpt-oss."""


class Row(BaseModel):
    text: str


class Label(BaseModel, extra="forbid"):  # Otherwise a small model may invent fields.
    sentiment: Literal["positive", "negative", "neutral"]


def classify(client: SyncClient, line: str) -> dict[str, Any]:
    """Return a row's label, or what is wrong with the row. An error of the swarm is raised, so the next run retries the row."""
    try:
        messages = [SYSTEM, {"role": "user", "content": Row.model_validate_json(line.encode()).text}]
        answer = client.chat(messages, schema=Label, max_tokens=MAX_TOKENS, temperature=0, template={"enable_thinking": False})
    except UnicodeEncodeError:
        return {"error": "the line is not UTF-8"}
    except ValidationError as error:
        return {"error": "; ".join(": ".join([*map(str, each["loc"]), each["msg"]]) for each in error.errors())}
    except (PromptTooLong, UsageError) as error:
        return {"error": str(error)}
    return answer.value.model_dump(mode="json") if answer.value else {"error": "the answer exceeds MAX_TOKENS"}


def read_rows(source: Path) -> dict[int, str]:
    """Return the lines of a UTF-8 or UTF-16 file by number. An undecodable byte spoils only its own line."""
    with source.open(encoding=json.detect_encoding(source.read_bytes()), errors="surrogateescape") as lines:
        return {number: line.strip() for number, line in enumerate(lines, start=1) if line.strip()}


def finished_lines(target: Path) -> set[int]:
    """Return the line numbers that earlier runs have finished, and remove a record that one left half written."""
    with target.open("a+b") as file:
        file.seek(0)
        records = [record for record in file if record.endswith(b"\n")]
        file.truncate(sum(map(len, records)))
    return {json.loads(record)["line"] for record in records if record.strip()}


def main(file: str, *join: str) -> None:
    rows, target = read_rows(Path(file)), Path(file).with_suffix(".labels.jsonl")
    todo = sorted(rows.keys() - finished_lines(target))
    # The client closes before the pool, so Ctrl-C cancels the running requests instead of waiting for them.
    with ThreadPoolExecutor(CONCURRENCY) as pool, SyncClient(join=join) as client, target.open("a") as output:
        labels = pool.map(lambda number: {"line": number, **classify(client, rows[number])}, todo)
        for label in tqdm(labels, total=len(rows), initial=len(rows) - len(todo), unit="row"):
            print(json.dumps(label), file=output, flush=True)
            if "error" in label:
                tqdm.write(f"{file}, line {label['line']}: {label['error']}", file=sys.stderr)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    try:
        main(*sys.argv[1:])
    except (DsdError, OSError, UnicodeError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("Stopped; run it again to continue.")
