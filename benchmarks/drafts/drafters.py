"""Compare drafters on a real model whose stages, client and emulated links share this machine.

    python -m benchmarks drafters --file QUESTIONS.jsonl [--model NAME|DIR|FILE] [--drafters recall,ngram] [--delay MS]

One client per drafter completes each chat prompt, interleaved. Timing runs from the first chunk until the completion starts
to repeat itself.
"""

import argparse
import os
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.drafts.record import chat_prompt
from benchmarks.drafts.replay import Totals
from benchmarks.emulation.linked_swarm import linked_swarm
from benchmarks.emulation.recorded import spread
from benchmarks.emulation.verdicts import Tokens, repeats
from benchmarks.workload import WIDTH, first_prompts
from dsd_client.client import Client
from dsd_core.decoding.ids import TokenId


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--file", type=Path, help="JSON lines of questions [default: three examples]")
    parser.add_argument("--model", default="smollm2", help="target model")
    parser.add_argument("--drafters", default="recall,ngram", metavar="NAME,...", help="drafters; the last is the baseline")
    parser.add_argument("--stages", type=int, default=3, metavar="N", help="pipeline stages")
    parser.add_argument("--delay", type=float, default=50.0, metavar="MS", help="emulated one-way link delay")
    parser.add_argument("--prompts", type=int, default=8, metavar="N", help="number of prompts")
    parser.add_argument("--tokens", type=int, default=96, metavar="N", help="maximum new tokens per request")
    parser.add_argument("--threads", type=int, default=os.cpu_count() or 1, metavar="N", help="threads per node")
    given = parser.parse_args(arguments)
    questions, names = spread(first_prompts(given.file, None), given.prompts), given.drafters.split(",")
    totals = dict.fromkeys(names, Totals())
    async with AsyncExitStack() as stack:
        linked = await stack.enter_async_context(linked_swarm(given.stages, model=given.model, threads=given.threads))
        await linked.links.set_delay(given.delay / 1e3)
        clients = {name: await stack.enter_async_context(Client(linked.swarm.joins, given.model, name)) for name in names}
        for question in questions:
            for name, client in clients.items():
                totals[name] += await _answer(client, chat_prompt(client.target, question), given.tokens)
    title = f"{given.model}, {given.stages} stages, {given.delay:g} ms apart, {len(questions)} requests"
    table = Table("drafter", "tokens", "TPOT, ms", f"speedup over {names[-1]}", title=title)
    for name, total in totals.items():
        table.add_row(name, f"{total.tokens}", f"{total.tpot_ms:.1f}", f"{totals[names[-1]].tpot_ms / total.tpot_ms:.2f}")
    Console(width=WIDTH).print(table)


async def _answer(client: Client, prompt: Tokens, max_tokens: int) -> Totals:
    """Time one completion, excluding its first chunk and stopping where it repeats itself."""
    answer: list[TokenId] = []
    began = now = 0.0
    at_first = 0
    async with aclosing(client.stream(prompt, max_new_tokens=max_tokens)) as chunks:
        async for chunk in chunks:
            now = time.perf_counter()
            if not answer:
                began, at_first = now, len(chunk.tokens)
            for token in chunk.tokens:
                answer.append(TokenId(token.id))
                if repeats(answer):
                    return Totals(len(answer) - at_first, 1e3 * (now - began))
    return Totals(len(answer) - at_first, 1e3 * (now - began))
