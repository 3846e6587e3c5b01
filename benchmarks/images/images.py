"""Images through a split model, against llama.cpp on the whole model, with real weights.

For each drawn picture it compares the greedy answers of one node and of two nodes with llama.cpp's, and the TTFT of one node,
which includes encoding but not loading. Then it asks a follow-up question. Last, it times text before and after the images.

By default a picture has two tiles, because encoding one takes seconds on a CPU. The client of two nodes reuses the embeddings.
"""

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from dsd_client import ChatAnswer, Result, SamplingParams, image_part
from dsd_client.chat.history import ChatHistory
from dsd_client.client import Client
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_engine.chat.template import apply_template
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.projector.projector import GgufProjector
from dsd_engine.loader.find import find_model
from testbed.pictures import QUESTIONS, picture
from testbed.reference.mtmd_loop import MARKER, MtmdLoop
from testbed.reference.whole_file import file_of

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct:Q8_0"
FOLLOW_UP = {"role": "user", "content": "Which color do you see most?"}
TEXT_PROMPT = "Once upon a time there was a fisherman who"
TEXT_RUNS = 9


@dataclass(frozen=True, slots=True)
class Turn:
    answer: ChatAnswer
    result: Result
    seconds_to_first_token: float
    """Measured from the call, so that it includes decoding the file and rendering the prompt."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The results for one picture."""

    text: str
    are_equal: tuple[bool, bool]
    """Whether the answers of one node and of two nodes equal llama.cpp's."""
    llama_cpp_seconds: float
    first: Turn
    follow_up: Turn
    tiles_encoded_again: int


async def ask(client: Client, messages: Sequence[Mapping[str, Any]], tokens: int) -> Turn:
    started, times = time.perf_counter(), []
    async for chunk in client.stream_chat(messages, max_new_tokens=tokens, sampling=SamplingParams()):
        times.append(time.perf_counter())
        answer = chunk.answer
    assert answer.result is not None
    return Turn(answer, answer.result, times[0] - started)


async def compare(number: int, whole: Client, split: Client, llama: MtmdLoop, tokens: int) -> Comparison:
    file, question = picture(number), QUESTIONS[number]
    marked = {"role": "user", "content": MARKER + question}
    prompt = apply_template(whole.target.tokenizer, [marked], add_generation_prompt=True)
    theirs = await llama.evaluate(prompt, [file], tokens)
    message = {"role": "user", "content": [image_part(file), {"type": "text", "text": question}]}
    first = await ask(whole, [message], tokens)
    encoded = whole.images.encoded_tiles
    follow_up = await ask(whole, [message, first.answer.message, FOLLOW_UP], tokens)
    again = whole.images.encoded_tiles - encoded
    one, two = (turn.result.token_ids for turn in (first, await ask(split, [message], tokens)))
    are_equal = one == theirs.tokens[: len(one)], two == theirs.tokens[: len(two)]
    return Comparison(first.answer.text.strip(), are_equal, theirs.seconds_to_first_token, first, follow_up, again)


async def text_speed_ratio(used: Client, plain: Client, tokens: int) -> float:
    """Return the text speed of a client that has encoded images, relative to one without a projector."""
    speeds: dict[Client, list[float]] = {used: [], plain: []}
    for _ in range(TEXT_RUNS):
        for client, measured in speeds.items():
            result = await client.generate(TEXT_PROMPT, max_new_tokens=tokens, sampling=SamplingParams(), speculation="off")
            measured.append(result.stats.tokens_per_second)
    return statistics.median(speeds[used]) / statistics.median(speeds[plain])


async def measure(given: argparse.Namespace, folder: Path) -> tuple[list[Comparison], float]:
    model = find_model(given.model)
    assert isinstance(model, GgufModel), "images need a GGUF model"
    layers, options = model.shape.num_layers, {"image_max_tokens": given.image_max_tokens, "audit": None}
    async with (
        LocalSwarm(given.model, spans(layers, 1), threads=given.threads, options=[("--keep", "10")]) as one,
        LocalSwarm(given.model, spans(layers, 2), threads=given.threads) as two,
        Client(one.joins, given.model, **options) as whole,
        Client(two.joins, given.model, **options) as split,
        Client(one.joins, given.model, mmproj="none", audit=None) as plain,
    ):
        split._shared.images = whole.images
        ChatHistory(whole.target, images=whole.images).prompt("", [image_part(picture(0, (8, 8)))["image_url"]["url"]])
        projector = whole.images.projector()
        assert isinstance(projector, GgufProjector), f"{given.model} has no projector"
        assert projector.limits is not None
        async with MtmdLoop(file_of(model, folder), projector.path, given.threads, projector.limits.max_tokens) as llama:
            await llama.evaluate(TEXT_PROMPT, [], 1)
            await whole.generate(TEXT_PROMPT, max_new_tokens=1)
            found = [await compare(number, whole, split, llama, given.tokens) for number in range(given.pictures)]
        return found, await text_speed_ratio(whole, plain, given.tokens)


def report(found: Sequence[Comparison], text_ratio: float, title: str) -> None:
    table = Table("answer", "equal on 1, 2 nodes", "llama.cpp", "TTFT", "follow-up", "bytes sent", title=title)
    for each in found:
        seconds = each.llama_cpp_seconds, each.first.seconds_to_first_token, each.follow_up.seconds_to_first_token
        sent = ", ".join(str(turn.result.stats.bytes_sent) for turn in (each.first, each.follow_up))
        equal = ", ".join("yes" if is_equal else "NO" for is_equal in each.are_equal)
        table.add_row(repr(each.text[:40]), equal, *(f"{value:.2f} s" for value in seconds), sent)
    ttft = statistics.median(each.first.seconds_to_first_token for each in found)
    follow_up = statistics.median(each.follow_up.seconds_to_first_token for each in found)
    console = Console(markup=False, highlight=False)
    console.print(table)
    console.print(f"answers equal to llama.cpp's: {sum(all(each.are_equal) for each in found)} of {len(found)}")
    console.print(f"TTFT over llama.cpp's: {ttft / statistics.median(each.llama_cpp_seconds for each in found):.3f}")
    console.print(f"follow-up's TTFT over the first: {follow_up / ttft:.3f}")
    console.print(f"tiles encoded again: {sum(each.tiles_encoded_again for each in found)}")
    console.print(f"text speed with a loaded projector over without: {text_ratio:.3f}")


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=MODEL, help="a GGUF model that has a projector")
    parser.add_argument("--pictures", type=int, default=len(QUESTIONS), choices=range(1, len(QUESTIONS) + 1), help="how many")
    parser.add_argument("--image-max-tokens", type=int, default=128, help="the token limit of an image")
    parser.add_argument("--tokens", type=int, default=24, help="new tokens per request")
    parser.add_argument("--threads", type=int, default=os.cpu_count() or 1, help="threads for llama.cpp, nodes and encoder")
    given = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, OMP_NUM_THREADS=str(given.threads)):
        found, text_ratio = await measure(given, Path(folder))
    report(found, text_ratio, f"{given.model}, {given.threads} threads")
