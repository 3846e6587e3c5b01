"""`dsd-node doctor`: diagnose problems that would keep this machine from serving."""

import asyncio
import platform
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import grpc.aio
from huggingface_hub import constants

from dsd_core import toy_model
from dsd_core.address import Address
from dsd_core.backends.capabilities import gguf_architecture
from dsd_core.backends.find import find_model
from dsd_core.backends.llama_cpp.gpu_check.serving_check import SAMPLE_GGUF
from dsd_core.backends.llama_cpp.ipc.process import gpus_of, preferred_library
from dsd_core.backends.llama_cpp.native import library
from dsd_core.backends.llama_cpp.native.fallback import fallback_note
from dsd_core.decoding.choice.audit import MIXTURE
from dsd_core.errors import AddressInUse, DsdError, Fault, InvalidSpan
from dsd_core.hub.repository import one_line
from dsd_core.install_command import install_command
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import Reachability
from dsd_core.model.interface import Runtime
from dsd_core.model.output_error import TOLERANCE
from dsd_core.network.access.founder import founders_invitation
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.joining.first_contact import one_address_each
from dsd_core.network.links.interfaces import local_hosts
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.seeds import Seeds
from dsd_core.network.status import error_of
from dsd_core.network.tls.certificates import peer_id_at
from dsd_core.network.transport import Secure
from dsd_core.node_files import NodeState
from dsd_core.wire.v1 import peer_pb2
from dsd_node.commands.findings import Finding, Level, check_fallback, has_no_errors, print_findings, print_json
from dsd_node.commands.libraries import require_sound_libraries
from dsd_node.commands.status import findings_of
from dsd_node.cut_check import choose_cut, cut_error
from dsd_node.listening import bind
from dsd_node.llama_setup.build_status import kernels_in_use, outdated_build, unused_cpu_build, unused_gpu
from dsd_node.llama_setup.self_test import compare_with_cpu
from dsd_node.membership.swarm_membership import find_seeds
from dsd_node.node_config import NodeConfig, parse_layers
from dsd_node.placement.serving_plan import ServingPlan, plan_serving
from dsd_node.reachability.hosts import resolve
from dsd_node.reachability.system_firewall import check_system_firewall
from dsd_node.reachability.trial import ask_running_node, try_paths
from dsd_node.serving_history import read_pin
from dsd_node.stage.scheduler import Scheduler

CALL_SECONDS = 5.0
"""The timeout in seconds for an RPC to a peer, which may have to dial this machine back first."""
MAX_PEERS_CHECKED = 3
"""The maximum number of peers asked to dial this machine back. More would give the same result."""
MAX_CLOCK_SKEW_SECONDS = 30.0
"""The clock skew in seconds above which `doctor` warns. DSD works without synchronised clocks, but skew makes logs hard to
compare and may affect other programs."""
GIB = 1 << 30
SYSMEM_FALLBACK = (
    "if a game fills the card, Windows silently moves the model to slower memory; in the NVIDIA Control Panel, under Manage 3D "
    'settings, set "CUDA - Sysmem Fallback Policy" to "Prefer No Sysmem Fallback"'
)
TESTED_RELEASES = "install the tested versions: in a checkout, " + install_command("--constraint", "constraints.txt", ".")


async def doctor(config: NodeConfig, running: NodeState | None = None) -> bool:
    """Run all checks and print the findings. Return True if none of them is an error.

    A `running` node has taken the memory, so its own report stands for the checks of the model.
    """
    found = [*findings_of(running), check_libraries()] if running else await _machine(config)
    found += check_fallback(running.fallback) if running else []
    if running and config.device != "cpu":
        found += await asyncio.to_thread(check_sysmem_fallback)
    found += [*await asyncio.to_thread(check_firewall, config.listen), *await _network(config)]
    if config.json:
        print_json(found)
    else:
        print_findings(found)
    return has_no_errors(found)


# -- the machine -------------------------------------------------------------------------------------------------------


async def _machine(config: NodeConfig) -> list[Finding]:
    found = [check_libraries(), *await asyncio.to_thread(check_gpu, config.device)]
    try:
        pin = read_pin(config.data_dir, config.model)
        wanted = config.model, config.device, config.dtype, config.memory
        plan = await asyncio.to_thread(plan_serving, *wanted, [], pin, config.sizing)
    except DsdError as error:
        return [*found, Finding("model", Level.WRONG, str(error))]
    found.append(Finding("model", Level.OK, f"{plan.source.name}, {plan.source.shape.num_layers} layers"))
    found += [_device(plan.runtime), *check_fallback(fallback_note(plan.runtime.build, plan.source.architecture))]
    try:
        layers = _named_layers(config, plan)
    except DsdError as error:
        return [*found, Finding("layers", Level.WRONG, str(error))]
    found += [_memory(plan, layers), _cache(plan, layers or plan.all_layers)]
    if has_no_errors(found):
        found.append(await _computing(plan))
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


def check_sysmem_fallback() -> list[Finding]:
    """Name the setting by which CUDA spills to system memory on Windows and WSL. It cannot be read."""
    is_wsl = "microsoft" in platform.release().lower()
    if platform.system() != "Windows" and not is_wsl:
        return []
    with suppress(DsdError):  # Other checks report a llama.cpp that is missing or broken.
        if any(gpu.backend == "cuda" for gpu in gpus_of(preferred_library(library.candidates()))):
            return [Finding("GPU", Level.NOTE, SYSMEM_FALLBACK + ", though WSL may ignore it" * is_wsl)]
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


async def _computing(plan: ServingPlan) -> Finding:
    """Run one token through a small span, which tests the backend more reliably than a check of library versions."""
    part = _smallest_local_span(plan)
    if part is None:
        says = f"not tried: {plan.source.name} is not all on this machine; dsd-node start fetches the layers that it serves"
        return Finding("computing", Level.WARNING, says)
    try:
        await _send_token(plan, part)
    except DsdError as error:
        return Finding("computing", Level.WRONG, str(error))
    except Exception as error:  # untested versions of our dependencies can raise anything
        says = f"layers {part.start}:{part.stop} fail ({type(error).__name__}: {one_line(error)}); {TESTED_RELEASES}"
        return Finding("computing", Level.WRONG, says)
    return Finding("computing", Level.OK, f"a token has gone through layers {part.start}:{part.stop}")


def _smallest_local_span(plan: ServingPlan) -> range | None:
    """Return the smallest span whose weights are already on disk, or None. A check should not download gigabytes."""
    parts = plan.planner.allowed or [range(layer, layer + 1) for layer in plan.all_layers]
    return next((part for part in sorted(parts, key=plan.size.span_bytes) if plan.runtime.is_at_hand(part)), None)


async def _send_token(plan: ServingPlan, part: range) -> None:
    scheduler = Scheduler(await asyncio.to_thread(plan.runtime.load, part))
    try:
        await scheduler.canary()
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


# -- the network -------------------------------------------------------------------------------------------------------


def check_firewall(listen: Address) -> list[Finding]:
    """Check the system's own blocks. They cannot stop a node on loopback, but `dsd up` on this machine would meet them."""
    levels = {True: Level.OK, None: Level.WARNING, False: Level.WARNING if listen.is_loopback else Level.WRONG}
    return [Finding("firewall", levels[is_open], says) for is_open, says in check_system_firewall(listen.port)]


async def _network(config: NodeConfig) -> list[Finding]:
    try:
        seeds = find_seeds(config.join, private=False, data_dir=config.data_dir)
        invitation = founders_invitation(config.data_dir, seeds.secret) or seeds.invitation
        secure = Secure.from_data_dir(config.data_dir, seeds.secret, invitation)
    except DsdError as error:
        return [Finding("identity", Level.WRONG, str(error))]
    found = [Finding("identity", Level.OK, secure.peer_id)]
    async with _listening(config, secure) as (port, problem):
        if port is None:
            return [*found, Finding("port", Level.WRONG, problem)]
        found += [Finding("port", Level.OK, problem or f"{config.listen} is free"), await _tls(config, secure, port)]
        others = await one_address_each(secure, (seed for seed in seeds.peers if seed[1] != secure.peer_id))
        if not others:
            return [*found, Finding("reachable", Level.WARNING, "not checked; name a peer with --join")]
        # A fixed address is right or wrong. Otherwise the node would look for a path itself.
        is_fixed = config.announce is not None or all(address.is_loopback for address, _ in others)
        for address, peer in others[:MAX_PEERS_CHECKED]:
            found += await _peer(config, secure, address, peer, port, dial_back=is_fixed)
        if not is_fixed:
            found.append(await _path(config, secure, seeds, port, is_running=bool(problem)))
    return found


async def _path(config: NodeConfig, secure: Secure, seeds: Seeds, port: int, *, is_running: bool) -> Finding:
    """Report whether peers reach this node directly, through a mapped port or through a relay."""
    try:
        if is_running:
            endpoints, obstacle = await ask_running_node(secure, _local_address(config, port)), ""
        else:
            endpoints, obstacle = await try_paths(config, secure, seeds, port)
    except DsdError as error:
        return Finding("reachable", Level.WRONG, str(error))
    match endpoints.reachability:
        case Reachability.DIRECT | Reachability.MAPPED:
            return Finding("reachable", Level.OK, f"{endpoints.describe()}, on {endpoints.addresses[0]}")
        case Reachability.RELAYED:
            return Finding("reachable", Level.OK, endpoints.describe() + (f": {obstacle}" if obstacle else ""))
        case Reachability.UNREACHABLE:
            return Finding("reachable", Level.WRONG, "your node is unreachable; its log says why")
        case _:
            return Finding("reachable", Level.WARNING, "untested: no peer has answered a dial-back request")


@asynccontextmanager
async def _listening(config: NodeConfig, secure: Secure) -> AsyncIterator[tuple[int | None, str]]:
    """Ensure that a server with our key listens on the configured port: the running node, or else a temporary server.

    Yield the port and a remark, or None and the error message if the port is unavailable.
    """
    server = grpc.aio.server(options=SERVER_OPTIONS)
    try:
        port = bind(server, secure, config.listen)
    except AddressInUse as error:
        running = await _answers_with_our_key(config, secure)
        yield (config.listen.port, f"your node is running at {config.listen}") if running else (None, str(error))
        return
    await server.start()
    try:
        yield port, ""
    finally:
        await server.stop(None)


async def _answers_with_our_key(config: NodeConfig, secure: Secure) -> bool:
    try:
        return await peer_id_at(_local_address(config, config.listen.port)) == secure.peer_id
    except DsdError:
        return False


def _local_address(config: NodeConfig, port: int) -> Address:
    return Address("127.0.0.1" if config.listen.is_unspecified else config.listen.host, port)


async def _tls(config: NodeConfig, secure: Secure, port: int) -> Finding:
    try:
        peer = await peer_id_at(_local_address(config, port))
    except DsdError as error:
        return Finding("TLS", Level.WRONG, f"{error}; a firewall or a proxy of this machine may be in the way")
    if peer != secure.peer_id:
        return Finding("TLS", Level.WRONG, f"{peer} answers at our port; something on this machine intercepts connections")
    return Finding("TLS", Level.OK, "1.3, with our key")


async def _peer(
    config: NodeConfig, secure: Secure, address: Address, known: PeerId | None, port: int, *, dial_back: bool
) -> list[Finding]:
    """Check the RTT and the clock skew to one peer, and optionally whether it can dial this machine back."""
    announced = config.announce or Address(config.listen.host, port)
    try:
        peer = known or await secure.meet(address)
        async with secure.channel(address, peer) as channel:
            await _call(channel, address, 0)  # connect first, so that the RTT excludes the handshake
            round_trip = await measure_round_trip(channel)
            response = await _call(channel, address, announced.port if dial_back else 0)
    except grpc.aio.AioRpcError as failure:
        error = error_of(failure, f"the peer at {address}")
        return [Finding("peer", Level.WARNING if error.fault is Fault.LOAD else Level.WRONG, str(error))]
    except DsdError as error:
        return [Finding("peer", Level.WRONG, str(error))]
    far = Finding("round trip", Level.OK, f"{round_trip * 1000:.1f} ms to {address}")
    found = [far, _clock(response, address)]
    return [*found, await _reached(response, announced, address)] if dial_back else found


async def measure_round_trip(channel: grpc.aio.Channel) -> float:
    """Return the seconds of a call that every peer answers without work."""
    asked_at = time.monotonic()
    await peer_stub(channel).ListPeers(peer_pb2.ListPeersRequest(manifest_hash=b"\0" * 32), timeout=CALL_SECONDS)
    return time.monotonic() - asked_at


async def _call(channel: grpc.aio.Channel, address: Address, port: int) -> peer_pb2.DialBackResponse:
    return await peer_stub(channel).DialBack(peer_pb2.DialBackRequest(port=port), timeout=CALL_SECONDS)


def _clock(response: peer_pb2.DialBackResponse, address: Address) -> Finding:
    ahead = time.time() - response.unix_millis / 1000
    if abs(ahead) > MAX_CLOCK_SKEW_SECONDS:
        says = f"{abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'} {address}; synchronise both clocks with NTP"
        return Finding("clock", Level.WARNING, says)
    return Finding("clock", Level.OK, f"within {MAX_CLOCK_SKEW_SECONDS:.0f} s of {address}")


async def _reached(response: peer_pb2.DialBackResponse, announced: Address, address: Address) -> Finding:
    """Check that the dial-back succeeded, and that the announced host matches the source address that the peer saw."""
    seen = Address(response.host, announced.port)
    if not response.reached:
        if announced.is_loopback and not address.is_loopback:
            says = f"{announced} is a loopback address; listen on 0.0.0.0:{announced.port}"
        else:
            says = f"{address} does not reach us at {seen}; open the port, or forward it in the router"
        return Finding("reachable", Level.WRONG, says)
    if response.host not in await _hosts(announced):
        says = f"at {seen}, but others would dial {announced}; start the node with --announce {seen}"
        return Finding("reachable", Level.WRONG, says)
    return Finding("reachable", Level.OK, f"{address} has dialled {seen} and found us")


async def _hosts(announced: Address) -> set[str]:
    """Resolve the announced host to its IP addresses."""
    if announced.is_unspecified:
        return {*local_hosts(), "127.0.0.1"}
    return set(await resolve(announced))
