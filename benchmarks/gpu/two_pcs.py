"""The README's two PCs on a LAN: `dsd up` against llama-server with RPC. Each contender has two machines of its own."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean

from benchmarks import llama_rpc
from benchmarks.gpu.answers import Answers
from benchmarks.gpu.race import Ratio, acceptance, tpot_ms
from benchmarks.gpu.report import Check, Verdict
from benchmarks.gpu.rig import Lacking, Rig
from benchmarks.gpu.sizes import DESKTOP_BYTES, GIB, PC_SPARE_BYTES, two_pcs_bytes
from benchmarks.two_machines.requests import Server, Timing, fetch
from benchmarks.two_machines.servers import GATEWAY_PORT, NO_SAVED_PROMPTS, SWARM_PATH, Machine, dsd_up, wait_for
from dsd_core.address import Address
from dsd_core.errors import DsdError
from testbed.emulation.gpu_profiles import LINKS
from testbed.emulation.internet import Internet, entered

Start = Callable[[], AbstractAsyncContextManager[Server]]

DSD = "DSD"
FIRST_SHARE = 35 / 64
"""The first PC's share of the layers, as `dsd plan` splits the 27B for two such PCs.

It is fixed, since one PC could hold a smaller model alone.
"""
RPC_DRAFTS = 2, 4
"""RPC's draft length is fixed at its start, so two compete."""
RPC_PORT, RPC_CONTEXT = 50052, 8192
PROGRAMS = "llama-server", llama_rpc.SERVER
PROMPT_FACTOR = 8
"""A prompt is this much longer than the other races', so that it has several chunks."""
TURN_FACTOR = 2
"""The two are close, so this race needs more turns than the others."""


async def two_pcs(rig: Rig) -> None:
    model = rig.gguf()
    contenders: dict[str, Start] = {DSD: partial(_dsd, rig, model)}
    folder = rig.rpc_programs or rig.use_llama_cpp().parent
    if missing := [name for name in PROGRAMS if not (folder / name).exists()]:
        advice = "build them as docs/GPUS.md says, or name their folder with --rpc"
        rig.report(Check("DSD against RPC", f"{folder} has no {' and no '.join(missing)}; {advice}", Verdict.SKIPPED))
    else:
        contenders |= {f"RPC with {drafts} drafts": partial(_rpc, rig, model, folder, drafts) for drafts in RPC_DRAFTS}
    at_once = (rig.card.total_bytes - DESKTOP_BYTES) // two_pcs_bytes(rig.sizes.hybrid)
    answers, names, timings = Answers(rig, model), list(contenders), dict[str, list[Timing]]()
    for first in range(0, len(names), at_once):
        timings |= await _race(rig, answers, {name: contenders[name] for name in names[first : first + at_once]})
    _report(rig, timings)
    await answers.judge()


async def _race(rig: Rig, answers: Answers, contenders: Mapping[str, Start]) -> dict[str, list[Timing]]:
    """Start the contenders side by side, and let them take turns. One that fails is reported, and the others go on."""
    work, servers, timings = rig.sizes.work, dict[str, Server](), dict[str, list[Timing]]()

    @contextmanager
    def unless_it_fails(name: str) -> Iterator[None]:
        try:
            yield
        except Lacking:
            raise
        except (DsdError, OSError) as error:
            rig.report(Check(name, str(error), Verdict.FAILED))
            servers.pop(name, None)

    async def start(name: str) -> None:
        with unless_it_fails(name):
            servers[name] = await stack.enter_async_context(contenders[name]())

    async with AsyncExitStack() as stack:
        async with asyncio.TaskGroup() as starts:
            for name in contenders:
                starts.create_task(start(name))
        for turn in range(1 + TURN_FACTOR * work.turns):
            for name, server in list(servers.items()):
                with unless_it_fails(name):
                    timing = await answers.ask(server, turn, work.answer_tokens, PROMPT_FACTOR * work.prompt_tokens)
                    timings.setdefault(name, []).append(timing)
    return {name: timings[name][1:] for name in contenders if name in servers}  # The first turn warms up.


def _report(rig: Rig, timings: Mapping[str, Sequence[Timing]]) -> None:
    for name, own in timings.items():
        ttft = fmean(each.ttft for each in own)
        figures = f"TPOT {tpot_ms(own):.2f} ms, TTFT {ttft:.2f} s for {own[0].prompt_tokens:,} tokens"
        rig.report(Check(name, f"{figures}; {acceptance(own) if name == DSD else _rivals_acceptance(own)}"))
    rivals = [name for name in timings if name != DSD]
    if DSD in timings and rivals:
        best = min(rivals, key=lambda name: tpot_ms(timings[name]))
        writing = Ratio.of([each.tpot for each in timings[best]], [each.tpot for each in timings[DSD]])
        starting = Ratio.of([each.ttft for each in timings[best]], [each.ttft for each in timings[DSD]])
        result = f"writes {writing} as fast, and starts {starting} as soon; the goal is to write as fast"
        rig.report(Check.goal(f"DSD against {best}", result, is_met=writing.mean >= 1))


def _rivals_acceptance(timings: Sequence[Timing]) -> str:
    accepted, drafted = (sum(timing.stats.get(name, 0) for timing in timings) for name in ("draft_n_accepted", "draft_n"))
    return f"{accepted} of {drafted} drafts were accepted"


@contextmanager
def _lan(rig: Rig) -> Iterator[tuple[Internet, list[Machine]]]:
    with rig.two_machines(is_lan=True) as (internet, pair):
        for host in internet.hosts:
            host.offload_segmentation()
        yield internet, pair


@asynccontextmanager
async def _dsd(rig: Rig, model: Path) -> AsyncIterator[Server]:
    """Start DSD on both PCs. Each has as much memory beyond half of the weights as a card of 12 GB has."""
    layers = rig.sizes.hybrid.layers
    cut = round(FIRST_SHARE * layers)
    memory = rig.sizes.hybrid_bytes // 2 + PC_SPARE_BYTES
    settings = {"DSD_MEMORY": f"{memory / GIB:.2f}", "DSD_DEVICE": rig.card.device, "DSD_DRAFTER": "recall"}
    with _lan(rig) as (internet, pair):
        internet.set_uplinks(LINKS["lan"])
        pcs = [replace(machine, variables={**machine.variables, **settings}) for machine in pair]
        async with dsd_up(pcs, model, [f"0:{cut}", f"{cut}:{layers}"]) as server:
            swarm = await asyncio.to_thread(fetch, server, SWARM_PATH)
            layouts = "; ".join(sorted(f"{peer['layout']}, draft head: {peer['draft_head']}" for peer in swarm["peers"]))
            rig.report(Check(f"DSD's plan for {memory / GIB:.1f} GiB each", f"{layouts}; {swarm['context_length']:,} tokens"))
            yield server


@asynccontextmanager
async def _rpc(rig: Rig, model: Path, programs: Path, drafts: int) -> AsyncIterator[Server]:
    """RPC gets DSD's draft head. The user's PC has the last layers, so that no logits cross the link."""
    with _lan(rig) as (internet, (users, other)):
        address, server = Address(other.ip, RPC_PORT), Server(users.namespace, GATEWAY_PORT)
        options = [
            "-m", model, "-fit", "off", "-fa", "on", "-ngl", 99, "-c", RPC_CONTEXT, "-np", 1, "--port", server.port,
            *NO_SAVED_PROMPTS, *llama_rpc.rpc_option([address]),
            "--tensor-split", llama_rpc.tensor_split(rig.sizes.hybrid.layers, 2),
            "--spec-type", "draft-mtp", "--spec-draft-n-max", drafts, *llama_rpc.REJECTION_SAMPLING,
        ]  # fmt: skip
        async with (
            llama_rpc.rpc_server(programs, address, launcher=other.launcher, new_socket=partial(_socket_on, other)),
            users.run("llama-server", programs / "llama-server", *options) as program,
        ):
            await wait_for("llama-server", [program], server, "/health")
            internet.set_uplinks(LINKS["lan"])  # only now, since RPC uploads half of the weights
            yield server


def _socket_on(machine: Machine) -> socket.socket:
    with entered(machine.namespace):
        return socket.socket()
