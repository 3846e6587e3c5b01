"""Measure the share of a core that `dsd chat` needs to show one long block of an answer at 30 tokens/s.

    python -m benchmarks terminal [--tokens 400 4000]

The text is synthetic, with four characters to a token and two tokens to a chunk. It is drawn into memory, for a terminal of 100
by 40 cells, at the chat's redraw rate. The figure is the CPU time of all chunks, all redraws and the final print, divided by
the time that the answer would take. It leaves out the terminal program's own work.
"""

import argparse
import io
import time
from collections.abc import Sequence
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from dsd_client.chat.output_parts import ReasoningDelta
from dsd_client.results import Chunk
from dsd_client.terminal import screen

TOKENS_PER_SECOND = 30
CHUNK_TOKENS = 2
TOKEN_CHARACTERS = 4
SENTENCE = "The ferry leaves at dawn, so we check the tide for boat {0}. "
BLOCKS = {
    "paragraphs": ("", 4 * SENTENCE + "\n\n"),
    "one paragraph": ("", SENTENCE),
    "code": ("```python\n", "    total_{0} = weigh(boats[{0}], tide='early')  # tons\n"),
    "list": ("", "{0}. **Ferry**: " + SENTENCE + "\n"),
    "table": ("| boat | quay | tons |\n|---|---|---|\n", "| the early ferry | north | {0} |\n"),
    "reasoning": ("", 4 * SENTENCE + "\n\n"),
}
"""The start of each kind of text, and the line that it repeats."""


def core_share(kind: str, tokens: int) -> float:
    start, line = BLOCKS[kind]
    text = (start + "".join(map(line.format, range(1, tokens))))[: tokens * TOKEN_CHARACTERS]
    step = CHUNK_TOKENS * TOKEN_CHARACTERS
    redraws_per_chunk = screen.REFRESHES_PER_SECOND * CHUNK_TOKENS / TOKENS_PER_SECOND
    console = Console(file=io.StringIO(), force_terminal=True, width=100, height=40, color_system="truecolor")
    redraws_due = 0.0
    began = time.process_time()
    # This loop does not follow the clock, so it redraws by itself.
    with patch.object(screen, "REFRESHES_PER_SECOND", 1e-3), screen._LiveMarkdown(console) as answer:
        for at in range(0, len(text), step):
            piece = text[at : at + step]
            answer.show(Chunk((), ()), [ReasoningDelta(piece) if kind == "reasoning" else piece])
            redraws_due += redraws_per_chunk
            if redraws_due >= 1:
                redraws_due -= 1
                answer._live.refresh()
    return (time.process_time() - began) / (tokens / TOKENS_PER_SECOND)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, nargs="+", default=[400, 4000], help="Lengths of the answer.")
    given = parser.parse_args(arguments)
    table = Table("", *(f"{tokens} tokens" for tokens in given.tokens), title=f"cores at {TOKENS_PER_SECOND} tokens/s")
    for kind in BLOCKS:
        table.add_row(kind, *(f"{core_share(kind, tokens):.3f}" for tokens in given.tokens))
    Console().print(table)
