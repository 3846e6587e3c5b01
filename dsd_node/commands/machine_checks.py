"""The doctor's checks of this machine: its libraries, its GPU, and whether it can serve a model."""

import asyncio
import platform
import shutil
from contextlib import suppress
from pathlib import Path

from huggingface_hub import constants

from dsd_core.errors import DsdError, InvalidSpan
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.sizes import GIB
from dsd_core.speculation.audit import MIXTURE
from dsd_core.system.install_command import install_command
from dsd_core.waiting import Reason, describe_problem
from dsd_engine.gpu_check.serving_check import SAMPLE_GGUF
from dsd_engine.llama_cpp.ipc.process import gpus_of, preferred_library
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.fallback import fallback_note
from dsd_engine.loader.capabilities import gguf_architecture
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Runtime, graph_status
from dsd_engine.model.output_error import TOLERANCE
from dsd_engine.weights import toy_model
from dsd_engine.weights.hub.repository import one_line
from dsd_node.commands.findings import Finding, Level, check_fallback, has_no_errors
from dsd_node.commands.libraries import require_sound_libraries
from dsd_node.cut_check import choose_cut, cut_error
from dsd_node.llama_setup.build_status import kernels_in_use, outdated_build, unused_cpu_build, unused_gpu
from dsd_node.llama_setup.self_test import compare_with_cpu
from dsd_node.node_config import NodeConfig, parse_layers
from dsd_node.placement.serving_plan import ServingPlan, plan_serving
from dsd_node.serving_history import read_pin
from dsd_node.stage.scheduler import Scheduler

SYSMEM_FALLBACK = (
    "if a game fills the card, Windows silently moves the model to slower memory; in the NVIDIA Control Panel, under Manage 3D "
    'settings, set "CUDA - Sysmem Fallback Policy" to "Prefer No Sysmem Fallback"'
)
TESTED_RELEASES = "install the tested versions: in a checkout, " + install_command("--constraint", "constraints.txt", ".")


async def check_model(config: NodeConfig) -> list[Finding]:
    """Check that the model fits, and computes rightly. No weights are downloaded for it."""
    try:
        pin = read_pin(config.data_dir, config.model)
        wanted = config.model, config.device, config.dtype, config.memory
        plan = await asyncio.to_thread(plan_serving, *wanted, [], pin, config.sizing)
    except DsdError as error:
        return [Finding("model", Level.WRONG, str(error))]
    found = [Finding("model", Level.OK, f"{plan.source.name}, {plan.source.shape.num_layers} layers")]
    found += [_device(plan.runtime), *check_fallback(fallback_note(plan.runtime.build, plan.source.architecture))]
    try:
        layers = _named_layers(config, plan)
    except DsdError as error:
        return [*found, Finding("layers", Level.WRONG, str(error))]
    found += [_memory(plan, layers), _cache(plan, layers or plan.all_layers)]
    if has_no_errors(found):
        found += await _computing(plan)
    return [*found, await asyncio.to_thread(_cut, plan)] if has_no_errors(found) else found


def check_libraries() -> Finding:
    """Check the versions of the libraries, and name llama.cpp's CPU kernels."""
    try:
        require_sound_libraries()
    except DsdError as error:
        return Finding("libraries", Level.WRONG, str(error))
    says = "no version that is known to be unsafe"
    with suppress(DsdError):  # Other checks report a llama.cpp that is missing or broken.
        says += f"; {kernels_in_use()}"
        if problem := unused_cpu_build():
            return Finding("libraries", Level.WARNING, f"{says}; {problem}")
    return Finding("libraries", Level.OK, says)


def check_gpu(device: str) -> list[Finding]:
    """Check that llama.cpp can use this machine's GPU, if it has one. A swarm may serve GGUF whatever --model says."""
    if device == "cpu":
        return []
    try:
        candidates = library.candidates()
    except DsdError:  # llama.cpp is not installed; the model's check reports this if it matters
        return _warnings("GPU", unused_gpu())
    try:
        if not gpus_of(preferred_library(candidates)):
            return _warnings("GPU", unused_gpu())
        outcome = compare_with_cpu(device)
    except DsdError as error:
        return _warnings("llama.cpp", str(error)) + _warnings("GPU", unused_gpu())
    if outcome.is_faulty:
        finding = Finding("GPU", Level.WRONG, f"{outcome.says}; {outcome.remedy}")
    else:
        finding = Finding("GPU", Level.OK if outcome.passed else Level.WARNING, outcome.says)
    return [finding, *_warnings("llama.cpp", outdated_build()), *check_sysmem_fallback()]


def check_gpu_in_use(device: str, own: PeerRecord | None) -> list[Finding]:
    """Report on the GPU of a running node, by its `own` record if that is known."""
    gpu, found = own.machine.gpu if own else "", []
    if device != "cpu" and (problem := outdated_build() if gpu else unused_gpu()):
        found = _warnings("GPU", problem)
    elif own and own.machine.problem == Reason.GPU_MEMORY:
        found = _warnings("GPU", f"{own.machine.layout}: {describe_problem(Reason.GPU_MEMORY)}")
    elif own and own.role is not Role.RELAY:
        found = [Finding("GPU", Level.OK, "; ".join(filter(None, (gpu or "none is in use", own.machine.layout))))]
    may_use_gpu = gpu if own else device != "cpu"
    return [*found, *check_sysmem_fallback()] if may_use_gpu else found


def check_sysmem_fallback() -> list[Finding]:
    """Name the setting by which CUDA spills to system memory on Windows and WSL. It cannot be read."""
    is_wsl = "microsoft" in platform.release().lower()
    if platform.system() != "Windows" and not is_wsl:
        return []
    with suppress(DsdError):  # Other checks report a llama.cpp that is missing or broken.
        if any(gpu.backend == "cuda" for gpu in gpus_of(preferred_library(library.candidates()))):
            return [Finding("GPU", Level.NOTE, f"{SYSMEM_FALLBACK}, though WSL may ignore it" if is_wsl else SYSMEM_FALLBACK)]
    return []


def _warnings(subject: str, says: str | None) -> list[Finding]:
    return [Finding(subject, Level.WARNING, says)] if says else []


def _device(runtime: Runtime) -> Finding:
    says = f"{runtime.device}, {runtime.dtype.value}"
    if runtime.other_devices:
        says += f"; --device also accepts {', '.join(runtime.other_devices)}"
    return Finding("device", Level.OK, says)


def _named_layers(config: NodeConfig, plan: ServingPlan) -> range | None:
    """Return the span given by --layers, or None for automatic placement. Raises InvalidSpan if it cannot be served."""
    if config.layers is None:
        return None
    layers, last = parse_layers(config.layers), plan.all_layers.stop
    if not layers or layers.stop > last:
        raise InvalidSpan(f"{plan.source.name} has the layers 0:{last}, not {config.layers}", "choose among them")
    if layers in plan.size.refused:
        plan.runtime.load(layers)  # raises immediately, naming the valid split points
    return layers


def _memory(plan: ServingPlan, named: range | None) -> Finding:
    """Check that the memory budget fits both the weights and the KV cache."""
    layout = plan.planner.layout(named or plan.all_layers)
    if layout is not None and layout.spills:
        return Finding("memory", Level.OK, layout.describe())
    if named is not None:
        needed, span = plan.size.span_bytes(named), f"{named.start}:{named.stop}"
        says = f"{plan.memory / GIB:.1f} GiB; layers {span} and their KV cache may take {needed / GIB:.1f}"
        if needed > plan.memory:
            return Finding("memory", Level.WARNING, f"{says}: select fewer with --layers")
        if layout is None:
            return Finding("memory", Level.WARNING, f"{says}, and more while the cache grows: select fewer with --layers")
        return Finding("memory", Level.OK, says)
    try:
        layers = len(plan.layers(PeerId("")))
    except DsdError as error:
        return Finding("memory", Level.WRONG, str(error))
    return Finding("memory", Level.OK, f"{plan.memory / GIB:.1f} GiB, for {layers} of {plan.source.shape.num_layers} layers")


def _cache(plan: ServingPlan, layers: range) -> Finding:
    """Check that the hub cache has disk space for `layers`. A model in a local directory needs none."""
    cache = Path(constants.HF_HUB_CACHE)
    if Path(plan.source.name).is_dir():
        return Finding("model cache", Level.OK, "not needed: the model is a directory of this machine")
    existing = next(path for path in (cache, *cache.parents) if path.exists())
    free, needed = shutil.disk_usage(existing).free, plan.size.span_bytes(layers)
    says = f"{cache} has {free / GIB:.1f} GiB free"
    if free < needed:
        advice = "free disk space, set HF_HOME, or select fewer with --layers"
        says += f"; layers {layers.start}:{layers.stop} may take {needed / GIB:.1f}: {advice}"
        return Finding("model cache", Level.WARNING, says)
    return Finding("model cache", Level.OK, says)


async def _computing(plan: ServingPlan) -> list[Finding]:
    """Run one token through a small span, which tests the backend more reliably than a check of library versions."""
    part = _smallest_local_span(plan)
    if part is None:
        says = f"not tried: {plan.source.name} is not all on this machine; a node fetches the layers that it serves"
        return [Finding("computing", Level.WARNING, says), *_graphs(plan.runtime, graph_status(plan.runtime))]
    try:
        graphs = await _send_token(plan, part)
    except DsdError as error:
        return [Finding("computing", Level.WRONG, str(error))]
    except Exception as error:  # untested versions of our dependencies can raise anything
        says = f"layers {part.start}:{part.stop} fail ({type(error).__name__}: {one_line(error)}); {TESTED_RELEASES}"
        return [Finding("computing", Level.WRONG, says)]
    says = f"a token has gone through layers {part.start}:{part.stop}"
    return [Finding("computing", Level.OK, says), *_graphs(plan.runtime, graphs)]


def _graphs(runtime: Runtime, status: str) -> list[Finding]:
    """Report on PyTorch's CUDA graphs. It is a warning if a span has other graphs than its runtime plans."""
    return [Finding("CUDA graphs", Level.NOTE if status == graph_status(runtime) else Level.WARNING, status)] if status else []


def _smallest_local_span(plan: ServingPlan) -> range | None:
    """Return the smallest span whose weights are already on disk, or None. A check should not download gigabytes."""
    parts = plan.planner.allowed or [range(layer, layer + 1) for layer in plan.all_layers]
    return next((part for part in sorted(parts, key=plan.size.span_bytes) if plan.runtime.is_at_hand(part)), None)


async def _send_token(plan: ServingPlan, part: range) -> str:
    """Run a token through these layers, and return their `graph_status`."""
    scheduler = Scheduler(await asyncio.to_thread(plan.runtime.load, part))
    try:
        await scheduler.canary()
        return graph_status(scheduler.span)
    finally:
        scheduler.close()


def _cut(plan: ServingPlan) -> Finding:
    """Check on the chosen device that two spans equal their layers in one piece. Nothing is downloaded for it."""
    name, runtime = plan.source.name, plan.runtime
    try:
        if (halves := choose_cut(runtime, plan.memory)) is None:
            name = SAMPLE_GGUF if gguf_architecture(plan.source) else toy_model.TARGET_NAME
            runtime = find_model(name).runtime(runtime.device, runtime.dtype.value)
            halves = choose_cut(runtime, GIB)
        assert halves is not None, "the embedded model can be split"
        whole = range(halves[0].start, halves[1].stop)
        error = cut_error(runtime, halves, is_mixture=plan.source.arithmetic == MIXTURE)
    except DsdError as failure:
        return Finding("cut", Level.WRONG, str(failure))
    says = f"layers {whole.start}:{whole.stop} of {name}, cut at {halves[0].stop} on {runtime.device},"
    if error <= TOLERANCE:
        return Finding("cut", Level.OK, f"{says} equal the uncut ones {f'within {error:.2%}' if error else 'bit for bit'}")
    return Finding("cut", Level.WRONG, f"{says} differ from the uncut ones by {error:.0%}; use another --device or build")
