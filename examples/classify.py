"""Label each row of a JSON Lines file, such as {"text": "Great boat!"}. After Ctrl-C or a failure, run it again to continue.

    python examples/classify.py reviews.jsonl

Where `dsd up` does not run, add the swarm's address or code. In a notebook, write %run instead of python.
reviews.labels.jsonl gets a label or an error for each line number.
"""

import json
import sys
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ValidationError
from tqdm import tqdm

from dsd_client import ChatAnswer, DsdError, PromptTooLong, SyncClient, UsageError

SYSTEM = "Classify the sentiment of the user's review as positive, negative or neutral."
MAX_TOKENS = 1024
"""The limit for one answer. It suffices for models that always reason, such as gpt-oss."""


class Row(BaseModel):
    text: str


class Label(BaseModel, extra="forbid"):  # Otherwise a small model may invent fields.
    sentiment: Literal["positive", "negative", "neutral"]


def parse(line: str) -> Row | str:
    """Return a line's row, or what is wrong with it."""
    try:
        return Row.model_validate_json(line.encode())
    except UnicodeEncodeError:
        return "the line is not UTF-8; save the file as UTF-8"
    except ValidationError as error:
        return "; ".join(": ".join([*map(str, each["loc"]), each["msg"]]) for each in error.errors())


def label_of(answer: ChatAnswer[Label | None] | DsdError) -> dict[str, Any]:
    """Return a row's label, or what is wrong with the row. An error of the swarm is raised, so the next run retries the row."""
    if isinstance(answer, PromptTooLong | UsageError):
        return {"error": str(answer)}
    if isinstance(answer, DsdError):
        raise answer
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
    todo = {number: parse(rows[number]) for number in sorted(rows.keys() - finished_lines(target))}
    texts = (row.text for row in todo.values() if isinstance(row, Row))
    with SyncClient(join=join, retries=2) as client, target.open("a") as output:
        answers = client.chat_many(
            texts, system=SYSTEM, schema=Label, max_tokens=MAX_TOKENS, temperature=0, reasoning_effort="none"
        )
        for number, row in tqdm(todo.items(), total=len(rows), initial=len(rows) - len(todo), unit="row"):
            label = {"line": number, **(label_of(next(answers)) if isinstance(row, Row) else {"error": row})}
            print(json.dumps(label), file=output, flush=True)
            if "error" in label:
                tqdm.write(f"{file}, line {number}: {label['error']}", file=sys.stderr)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    try:
        main(*sys.argv[1:])
    except (DsdError, OSError, UnicodeError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("Stopped; run it again to continue.")
