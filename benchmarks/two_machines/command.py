"""Compare `dsd up` with llama-server and RPC on two machines. Weights and computation are real.

    python -m benchmarks two_machines --data DIR --rpc PROGRAMS

Each machine is a network namespace with half of the cores, and a cable of 1 Gbit/s without delay joins them. The user sits at
the first, so it also runs the gateway or llama-server, and the drafter. The servers take turns on each prompt, and none sees a
prompt twice. Each answer gives a TTFT and a TPOT, and shows whether the text is that of plain decoding.

A rival is `tensors`, which splits every tensor over both machines, or the number of layers that the second one holds. It may
add :ngramK, :modelK or :bothK for up to K drafts. With 0 layers, llama-server runs on one machine.

It needs Linux and root. Each measurement is a line of results.jsonl under --out.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from itertools import product
from pathlib import Path

from benchmarks.option_types import list_of, names_from, not_negative, positive
from benchmarks.real_models.model_files import PAIRS, model_file
from benchmarks.two_machines import servers
from benchmarks.two_machines.prompts import KINDS, prompt_of
from benchmarks.two_machines.report import DSD, PLAIN, Result, Task, print_report
from benchmarks.two_machines.requests import Server, fetch, measure
from dsd_core.errors import DsdError, UsageError
from dsd_engine.loader.find import find_model
from testbed.emulation.gpu_profiles import LINKS
from testbed.emulation.internet import Internet

RIVALS = "tensors,tensors:ngram3,tensors:both3,8,8:both3"
WARM_UP = "Name three rivers of Europe, and say where each ends."
WARM_UP_TOKENS = 16


async def main(arguments: Sequence[str] | None = None) -> None:
    given = _parser().parse_args(arguments)
    try:
        print_report(await _run(given))
    except (DsdError, OSError) as error:
        sys.exit(f"two_machines: {error}")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--data", type=Path, required=True, metavar="DIR", help="the files of MT-Bench, GSM8K and HumanEval")
    add("--rpc", type=Path, metavar="DIR", help="llama-server and ggml-rpc-server; without them, DSD runs alone")
    add("--rivals", type=list_of(servers.Rival.parse), default=RIVALS, metavar="RIVAL,...", help="(%(default)s)")
    add("--kinds", type=names_from(KINDS), default=",".join(KINDS), metavar=",".join(KINDS))
    add("--temperatures", type=list_of(not_negative), default="0,0.7", metavar="T,...", help="(%(default)s)")
    add("--prompts", type=positive, default=5, metavar="N", help="of each kind and temperature (%(default)s)")
    add("--first", type=int, default=0, metavar="N", help="the first prompt; tune on those from 25 on (%(default)s)")
    add("--tokens", type=positive, default=64, metavar="N", help="of each answer, at most (%(default)s)")
    add("--plain-tokens", type=positive, default=12, metavar="N", help="the same without drafts (%(default)s)")
    add("--link", choices=LINKS, help="an emulated link in place of the cable")
    add("--target", type=Path, metavar="FILE", help=f"a GGUF model without a drafter, in place of {PAIRS['main'].target}")
    add("--cut", type=positive, metavar="N", help="the layers of DSD's first machine (on a cable, the nodes choose)")
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="GGUF files, reused or made (%(default)s)")
    add("--out", type=Path, default=Path("build/two_machines"), metavar="DIR", help="results and logs (%(default)s)")
    return parser


async def _run(given: argparse.Namespace) -> list[Result]:
    tasks, results = list(_tasks(given)), list[Result]()  # A missing prompt is reported before any server starts.
    async with AsyncExitStack() as stack:
        systems = await _start_systems(given, stack)
        for server in systems.values():
            await asyncio.to_thread(measure, server, WARM_UP, WARM_UP_TOKENS, 0.0)
        for (task, prompt), (name, server) in product(tasks, systems.items()):
            timing = await asyncio.to_thread(measure, server, prompt, _tokens(given, name), task.temperature)
            results.append(Result(name, task, timing))
            _save(results[-1], given.out / "results.jsonl")
    return results


def _tasks(given: argparse.Namespace) -> Iterator[tuple[Task, str]]:
    """Yield what to ask. The kinds take turns, so that each request follows one on another subject."""
    for index, (_, temperature) in enumerate(product(range(given.prompts), given.temperatures), given.first):
        for kind in given.kinds:
            yield Task(kind, index, temperature), prompt_of(given.data, kind, index)


def _tokens(given: argparse.Namespace, system: str) -> int:
    """Return the length of a system's answers. Without drafts, TPOT hardly varies."""
    return int(given.tokens if system == DSD or ":" in system else min(given.plain_tokens, given.tokens))


async def _start_systems(given: argparse.Namespace, stack: AsyncExitStack) -> dict[str, Server]:
    """Join two machines, and start all servers. DSD measures the link and the free memory as it starts."""
    if given.link is None:
        pair = stack.enter_context(servers.machines(_new_folder(given.out), None))
        servers.limit_cable(pair)
        return await _start_dsd(given, pair, stack) | await _start_rivals(given, pair, stack)
    uplink = LINKS[given.link]
    internet = stack.enter_context(Internet(is_lan=uplink.is_lan))
    pair = stack.enter_context(servers.machines(_new_folder(given.out), internet))
    for host in () if uplink.loss_percent else internet.hosts:
        host.offload_segmentation()
    rivals = await _start_rivals(given, pair, stack)  # Over a slow link, RPC would take minutes to upload its weights.
    internet.set_uplinks(uplink)
    return await _start_dsd(given, pair, stack) | rivals


def fixed_spans(num_layers: int, cut: int | None, link: str | None, *, has_drafter: bool) -> Sequence[str]:
    """Return the layers of DSD's machines, or none if the nodes choose them. Raises UsageError.

    Nodes split a model that fits one of them only with a draft model and a fast link. Elsewhere each gets half, as if it did
    not fit.
    """
    if cut is None and has_drafter and link in (None, "lan"):
        return ()
    if (cut := cut or num_layers // 2) >= num_layers:
        raise UsageError(f"the model has only {num_layers} layers", "lower --cut")
    return f"0:{cut}", f"{cut}:{num_layers}"


async def _start_dsd(given: argparse.Namespace, pair: Sequence[servers.Machine], stack: AsyncExitStack) -> dict[str, Server]:
    target = _target(given)
    spans = fixed_spans(find_model(str(target)).shape.num_layers, given.cut, given.link, has_drafter=not given.target)
    gateway = await stack.enter_async_context(servers.dsd_up(pair, target, spans, _drafter(given)))
    print("DSD's layers:", *servers.spans_of(await asyncio.to_thread(fetch, gateway, servers.SWARM_PATH)))
    return {DSD: gateway, PLAIN: await stack.enter_async_context(servers.plain_gateway(pair[0]))}


async def _start_rivals(given: argparse.Namespace, pair: Sequence[servers.Machine], stack: AsyncExitStack) -> dict[str, Server]:
    started = dict[str, Server]()
    for rival in given.rivals if given.rpc else ():
        server = servers.llama_server(pair, given.rpc, _target(given), _drafter(given), rival)
        started[str(rival)] = await stack.enter_async_context(server)
    return started


def _new_folder(parent: Path) -> Path:
    parent.mkdir(parents=True, exist_ok=True)
    return Path(tempfile.mkdtemp(dir=parent)).resolve()


def _target(given: argparse.Namespace) -> Path:
    return Path(given.target or model_file(given.models, PAIRS["main"].target)).resolve()


def _drafter(given: argparse.Namespace) -> Path | None:
    return None if given.target else model_file(given.models, PAIRS["main"].drafter).resolve()


def _save(result: Result, file: Path) -> None:
    with file.open("a") as lines:
        print(json.dumps(asdict(result)), file=lines)
    task, timing = result.task, result.timing
    figures = f"TTFT {timing.ttft:.2f} s, TPOT {1000 * timing.tpot:.1f} ms, {timing.tokens / timing.seconds:.1f} tokens/s"
    print(f"{task.kind} {task.index}, {result.system}: {figures}", file=sys.stderr)
