"""Compare drafters on a real model whose stages, client and emulated links share this machine.

    python -m benchmarks drafters --file QUESTIONS.jsonl [--model NAME|DIR|FILE] [--drafters recall,ngram] [--delay MS]

The drafters take turns at each chat prompt. Every request has a new client, as with `dsd-client generate`, unless `--warm` is
given. A near tie can give two drafters different texts, which moves the ratio by several per cent; the table counts them.
"""

import argparse
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.drafts.record import chat_prompt
from dsd_client.client import Client
from dsd_client.results import Result
from dsd_core.speculation.sampling.sampling import SamplingParams
from testbed.emulation.linked_swarm import linked_swarm
from testbed.workload import WIDTH, first_prompts


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--file", type=Path, help="JSON lines of questions [default: three examples]")
    parser.add_argument("--model", default="smollm2", help="target model")
    parser.add_argument("--drafters", default="recall,ngram", metavar="NAME,...", help="drafters; the last is the baseline")
    parser.add_argument("--stages", type=int, default=3, metavar="N", help="pipeline stages")
    parser.add_argument("--delay", type=float, default=50.0, metavar="MS", help="emulated one-way link delay")
    parser.add_argument("--prompts", type=int, default=8, metavar="N", help="number of prompts")
    parser.add_argument("--tokens", type=int, default=48, metavar="N", help="maximum new tokens per request")
    parser.add_argument("--threads", type=int, default=1, metavar="N", help="threads per node")
    parser.add_argument("--warm", action="store_true", help="keep one client per drafter, which learns from each request")
    given = parser.parse_args(arguments)
    questions, names = first_prompts(given.file, None), given.drafters.split(",")
    questions = questions[:: max(1, len(questions) // given.prompts)][: given.prompts]  # A file may be sorted by category.
    results: dict[str, list[Result]] = {name: [] for name in names}
    async with linked_swarm(given.stages, model=given.model, threads=given.threads) as linked, AsyncExitStack() as lasting:
        await linked.links.set_delay(given.delay / 1e3)
        clients: dict[str, Client] = {}
        for question in questions:
            for name in names:
                async with AsyncExitStack() as for_one_request:
                    if name not in clients or not given.warm:
                        owner = lasting if given.warm else for_one_request
                        clients[name] = await owner.enter_async_context(Client(linked.swarm.joins, given.model, name))
                    prompt = chat_prompt(clients[name].target, question)
                    results[name].append(
                        await clients[name].generate(prompt, max_new_tokens=given.tokens, sampling=SamplingParams())
                    )
    title = f"{given.model}, {given.stages} stages, {given.delay:g} ms apart, {len(questions)} requests"
    Console(width=WIDTH).print(_table(title, results, baseline=names[-1]))


def _table(title: str, results: dict[str, list[Result]], baseline: str) -> Table:
    table = Table("drafter", "tokens", "TPOT, ms", "same texts", f"speedup over {baseline}", title=title)
    for name, own in results.items():
        tokens, tpot = sum(result.stats.new_tokens - 1 for result in own), _tpot_ms(own)
        same = sum(ours.text == theirs.text for ours, theirs in zip(own, results[baseline], strict=True))
        speedup = _tpot_ms(results[baseline]) / tpot
        table.add_row(name, f"{tokens}", f"{tpot:.1f}", f"{same} of {len(own)}", f"{speedup:.2f}")
    return table


def _tpot_ms(results: Sequence[Result]) -> float:
    """Return the TPOT over the tokens after each completion's first."""
    seconds = sum(result.stats.seconds - result.stats.seconds_to_first_token for result in results)
    return 1e3 * seconds / sum(result.stats.new_tokens - 1 for result in results)
