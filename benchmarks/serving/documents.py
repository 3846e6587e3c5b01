"""Measure how long a gateway takes to read a PDF, and what that does to a stream.

    python -m benchmarks.serving.documents [--pages N] [--model NAME] [--tokens N] [--repeats N] [--scaling]

One node with one thread serves the whole model, without speculation. While a stream runs, PDFs whose pages are full of random
words are sent to the gateway, one after the other. No PDF is sent twice, so none comes from the cache.

With --scaling there is no swarm. It times the reader alone, with the start of its process: on full pages, and on as many and
ten times as many shorter ones, since 1,000 full pages exceed the limit of characters.
"""

import argparse
import asyncio
import itertools
import statistics
import time
from collections.abc import Iterator, Sequence

import httpx

from benchmarks.overhead.gateway import gateway
from dsd_client.documents.pdf_process import read_pdf
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_core.backends.find import find_model
from dsd_core.tasks import in_background
from testbed.pdfs import LINES_PER_PAGE, data_url, full_pages, text_pdf

PROMPT = "The numbers from one to a thousand are: 1, 2, 3, 4, 5, 6, 7,"
TIMEOUT_SECONDS = 120.0
SCALE, SHORT_PAGE_LINES = 10, 19


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pages", type=int, default=100)
    parser.add_argument("--model", default="smollm2")
    parser.add_argument("--tokens", type=int, default=200, help="new tokens per stream")
    parser.add_argument("--repeats", type=int, default=5, help="streams beside PDFs, which alternate with as many alone")
    parser.add_argument("--scaling", action="store_true", help="time the reader alone, also on ten times the pages")
    given = parser.parse_args(arguments)
    if given.scaling:
        return await _measure_scaling(given.pages, given.repeats)
    pages = full_pages(given.pages)
    content = text_pdf(*pages)
    files = (data_url(content + b"%% copy %d\n" % number) for number in itertools.count())
    options = "--speculation=off", "--drafter=none", "--temperature=0", "--quiet"
    async with (
        LocalSwarm(given.model, spans(find_model(given.model).shape.num_layers, 1), threads=1) as swarm,
        gateway(swarm.addresses, *options) as url,
        httpx.AsyncClient(base_url=url, timeout=TIMEOUT_SECONDS) as http,
    ):
        await _token_gaps(http, 8)
        idle_seconds = [await _read(http, next(files), pages[-1]) for _ in range(given.repeats)]
        alone, beside, busy_seconds = [], [], list[float]()
        for _ in range(given.repeats):
            alone.append(await _token_gaps(http, given.tokens))
            async with in_background(_keep_reading(http, files, pages[-1], busy_seconds)):
                beside.append(await _token_gaps(http, given.tokens))
    print(f"{given.pages} pages, {sum(map(len, pages)):,} characters: {_summary(idle_seconds)} on an idle gateway")
    print(f"beside a stream: {_summary(busy_seconds)}")
    speeds = [statistics.median(len(gaps) / sum(gaps) for gaps in streams) for streams in (alone, beside)]
    print(f"a stream's tokens/s: {speeds[0]:.1f} alone, {speeds[1]:.1f} beside PDFs; ratio {speeds[1] / speeds[0]:.2f}")
    pauses = [1000 * max(map(max, streams)) for streams in (alone, beside)]
    print(f"its longest pause: {pauses[0]:.0f} ms alone, {pauses[1]:.0f} ms beside PDFs")


async def _measure_scaling(pages: int, repeats: int) -> None:
    medians = []
    for count, lines in (pages, LINES_PER_PAGE), (pages, SHORT_PAGE_LINES), (SCALE * pages, SHORT_PAGE_LINES):
        texts = full_pages(count, lines=lines)
        content, seconds = text_pdf(*texts), list[float]()
        for _ in range(repeats):
            started = time.perf_counter()
            document = await read_pdf(content)
            seconds.append(time.perf_counter() - started)
            if texts[-1] not in document.text:
                raise RuntimeError("the text lacks the last page")
        medians.append(statistics.median(seconds))
        print(f"{count} pages, {sum(map(len, texts)):,} characters: {_summary(seconds)}")
    print(f"{SCALE} times the pages: ratio {medians[2] / medians[1]:.1f}")


async def _read(http: httpx.AsyncClient, file: str, last_page: str) -> float:
    """Return the seconds until the gateway has returned a PDF's text."""
    started = time.perf_counter()
    response = (await http.post("/v1/dsd/documents", json={"file_data": file})).raise_for_status()
    if last_page not in response.json()["text"]:
        raise RuntimeError("the text lacks the last page")
    return time.perf_counter() - started


async def _keep_reading(http: httpx.AsyncClient, files: Iterator[str], last_page: str, seconds: list[float]) -> None:
    for file in files:
        seconds.append(await _read(http, file, last_page))


async def _token_gaps(http: httpx.AsyncClient, tokens: int) -> list[float]:
    """Return the seconds between the events of one stream."""
    async with http.stream("POST", "/v1/completions", json={"prompt": PROMPT, "max_tokens": tokens, "stream": True}) as stream:
        times = [time.perf_counter() async for line in stream.raise_for_status().aiter_lines() if '"choices"' in line]
    return [later - earlier for earlier, later in itertools.pairwise(times)]


def _summary(seconds: Sequence[float]) -> str:
    if not seconds:
        return "no PDF was read in time; raise --tokens"
    return f"median {statistics.median(seconds):.2f} s, slowest of {len(seconds)} {max(seconds):.2f} s"


if __name__ == "__main__":
    asyncio.run(main())
