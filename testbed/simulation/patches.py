"""Everything that the simulation replaces: clocks, randomness, threads, gRPC, the hub, and what DSD reads of its machine."""

import asyncio
import builtins
import gc
import json
import os
import random
import secrets
import socket
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from importlib import import_module
from ipaddress import IPv4Interface
from pathlib import Path
from threading import get_ident
from typing import Any

import grpc.aio
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from huggingface_hub import constants

from dsd_core.cli import stop_signals
from dsd_core.membership.links import Adapter, Link, LinkKind
from dsd_core.network import cpu_tag
from dsd_core.network.channels import CLIENT_OPTIONS
from dsd_core.network.joining import mdns
from dsd_core.network.links import local_host
from dsd_core.network.links.interfaces import local_adapters, local_hosts
from dsd_core.network.tls import certificates
from dsd_core.network.tls.leaf import server_leaf
from dsd_core.network.tls.link_keys import LinkKey, new_link_key
from dsd_core.network.transport import Plaintext, Secure
from dsd_core.system import battery, wake_lock
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.llama_cpp.ipc.process import SPIN_SHARED, SPIN_VARIABLE
from dsd_engine.loader.find import find_model
from dsd_engine.loader.model_files import source_files
from dsd_engine.model.block_files import Background
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.host_memory import trim_heap
from dsd_engine.model.loading_bar import loading_bar
from dsd_engine.model.platform_info import describe_platform
from dsd_node.commands.libraries import require_sound_libraries
from dsd_node.llama_setup.build_status import warn_about_gpu
from dsd_node.stage import worker_links
from testbed.simulation.loop import PROCESS, VirtualComputeThread, VirtualLoop
from testbed.simulation.memos import memoise
from testbed.simulation.model import FakeModel
from testbed.simulation.network import Network
from testbed.simulation.rpc import Channel, Server

EPOCH = 1_767_225_600.0
"""The wall clock when the loop's clock is 0: the start of 2026."""
TORCH_PASS_SECONDS, TORCH_ROW_SECONDS = 2e-3, 2e-4
"""The virtual time that a test's real model takes."""


class Patches(pytest.MonkeyPatch):
    """Replaces functions for this thread only, since other tests' fixtures may have left threads running."""

    def __init__(self) -> None:
        super().__init__()
        self._thread = get_ident()
        self._modules = [vars(module) for name, module in list(sys.modules.items()) if name.startswith("dsd_")]

    def function(self, owner: Any, name: str, fake: Callable) -> None:
        self.setattr(owner, name, self._either(getattr(owner, name), fake))

    def clock(self, name: str, fake: Callable[[], float]) -> None:
        """Patch a clock as `function` would, without the cost of passing arguments on."""
        real = getattr(time, name)
        self.setattr(time, name, lambda: fake() if get_ident() == self._thread else real())

    def everywhere(self, real: Callable, fake: Callable) -> None:
        """Replace a function in all of DSD's modules, which import it by name."""
        self.for_all_threads(real, self._either(real, fake))

    def for_all_threads(self, real: Callable, equal: Callable) -> None:
        """Replace a function everywhere by one with the same results, which saves the check of the thread."""
        equal.real = real
        for names in self._modules:
            if getattr(found := names.get(real.__name__), "real", found) is real:
                self.setitem(names, real.__name__, equal)

    def constant(self, name: str, value: object) -> None:
        holders = [names for names in self._modules if name in names]
        assert holders, f"no module has {name}"
        for names in holders:
            self.setitem(names, name, value)

    def undo(self) -> None:
        self._thread = None  # A module that was imported meanwhile keeps the replacement.
        super().undo()

    def _either(self, real: Callable, fake: Callable) -> Callable:
        def either(*args, **options):
            return (fake if get_ident() == self._thread else real)(*args, **options)

        return either


@contextmanager
def virtualised(world: Any, loop: VirtualLoop) -> Iterator[Patches]:
    for name in ("numpy.random", "dsd_engine.weights.hub.listing"):
        import_module(name)  # An import may draw random numbers, which only a process's first seed would then lack.
    random_state = random.getstate()
    gc.collect(1)
    gc.disable()
    try:
        with Patches.context() as patches:
            _patch_clocks(patches, loop)
            _patch_randomness(patches, world.seed)
            _patch_process(patches)
            _patch_network(patches, world.network)
            _patch_machine(patches, world)
            memoise(patches)
            yield patches
    finally:
        gc.enable()
        random.setstate(random_state)


def _ignore(*_: Any, **__: Any) -> None:
    pass


def _forbid(what: str, *_: Any, **__: Any) -> None:
    raise AssertionError(f"{what} is not simulated")


def _patch_clocks(patches: Patches, loop: VirtualLoop) -> None:
    real_utime, real_touch = os.utime, Path.touch

    def utime(path, times=None, **options) -> None:
        real_utime(path, None if "ns" in options else times or (time.time(), time.time()), **options)

    def touch(path: Path, *args, **options) -> None:
        real_touch(path, *args, **options)
        utime(path)

    patches.clock("monotonic", loop.time)
    patches.clock("perf_counter", loop.tick)
    patches.clock("time", lambda: EPOCH + loop.time())
    patches.function(time, "sleep", loop.sleep)
    patches.function(os, "utime", utime)
    patches.function(os, "fsync", utime)  # DSD syncs each file that it writes, which so gets the virtual time.
    patches.function(Path, "touch", touch)
    if pytorch := sys.modules.get("dsd_engine.pytorch.span"):
        real_compute = pytorch.Span.compute

        def compute(span, batch):
            loop.sleep(sum(TORCH_PASS_SECONDS + TORCH_ROW_SECONDS * len(rows.ids) for rows in batch))
            return real_compute(span, batch)

        patches.function(pytorch.Span, "compute", compute)


def _patch_randomness(patches: Patches, seed: int) -> None:
    entropy = random.Random(f"entropy {seed}")
    random.seed(seed)
    patches.constant("CPU_SALT", bytes(cpu_tag.TAG_BYTES))  # It is drawn at import.
    patches.function(random, "_urandom", entropy.randbytes)  # the source of `secrets` and `SystemRandom`
    patches.function(secrets, "randbits", entropy.getrandbits)
    patches.function(Ed25519PrivateKey, "generate", lambda: Ed25519PrivateKey.from_private_bytes(entropy.randbytes(32)))


def _patch_process(patches: Patches) -> None:
    real_print, real_collect = print, gc.collect

    def print_or_note(*values, **options) -> None:
        process = PROCESS.get(None)
        if process is None or not (values and str(values[0]).startswith('{"event"')):
            real_print(*values, **options)
        elif not process.is_dead:
            process.machine.note_event(json.loads(values[0]))

    def run_at_once(background: Background, work: Callable) -> None:
        background._result = background._error = None
        background._run(work)

    patches.function(builtins, "print", print_or_note)
    patches.everywhere(ComputeThread, VirtualComputeThread)
    patches.function(Background, "__init__", run_at_once)
    patches.function(asyncio, "run_coroutine_threadsafe", partial(_forbid, "a thread that waits for the event loop"))
    patches.function(gc, "collect", lambda generation=2: real_collect(min(1, generation)))
    for owner, name in ((gc, "freeze"), (gc, "unfreeze"), (os, "setpriority"), (stop_signals._stopping, "set")):
        patches.function(owner, name, _ignore)
    patches.everywhere(trim_heap, _ignore)
    patches.everywhere(require_sound_libraries, _ignore)
    patches.everywhere(loading_bar, lambda what: nullcontext(_ignore))


def _patch_network(patches: Patches, network: Network) -> None:
    def secure_channel(ends: Secure, address, peer) -> Channel:
        return Channel(network, address, ends._options, ends.identity, peer, ends.access.metadata_for(peer))

    async def certificate_at(address, name: str) -> bytes:
        server = await network.dial(PROCESS.get(), address)
        return ssl.PEM_cert_to_DER_cert(server_leaf(server.identity).certificate.decode())

    def adapters() -> tuple[Adapter, ...]:
        return (Adapter(IPv4Interface((PROCESS.get().machine.host, 24)), Link(LinkKind.ETHERNET, 1000)),)

    patches.function(grpc.aio, "server", partial(Server, network))
    patches.function(Secure, "listen", lambda ends, server, address: server.listen(address, ends.identity))
    patches.function(Secure, "channel", secure_channel)
    patches.function(Plaintext, "listen", lambda ends, server, address: server.listen(address, None))
    patches.function(Plaintext, "channel", lambda ends, address, peer: Channel(network, address, CLIENT_OPTIONS))
    patches.function(certificates, "_certificate_at", certificate_at)
    patches.function(mdns, "search", lambda seeds, introduce: asyncio.Event().wait())
    patches.function(local_host, "_can_bind", lambda host: True)
    patches.everywhere(new_link_key, lambda: LinkKey("certificate", "key", "password"))
    patches.function(worker_links, "source_of_route_to", lambda host: PROCESS.get().machine.host)
    patches.everywhere(local_adapters, adapters)
    patches.everywhere(local_hosts, lambda: [PROCESS.get().machine.host])
    # The machines' addresses may exist in the real LAN.
    for owner, name in ((socket.socket, "__init__"), (socket, "getaddrinfo")):
        patches.function(owner, name, partial(_forbid, "a real socket"))
    for name in ("secure_channel", "insecure_channel"):
        patches.function(grpc.aio, name, partial(_forbid, "a channel without a transport"))


def _patch_machine(patches: Patches, world: Any) -> None:
    # Nodes sweep their caches by the virtual clock, so they must never see the real ones.
    patches.setattr(constants, "HF_HOME", str(world.directory / "hub"))
    patches.setenv("XDG_DATA_HOME", str(world.directory / "data"))
    patches.setenv("XDG_CONFIG_HOME", str(world.directory / "config"))
    patches.setenv(SPIN_VARIABLE, SPIN_SHARED)  # or a node would set it for all later tests
    patches.everywhere(find_model, lambda name, commit="": world.models.get(name) or find_model(name, commit))
    patches.everywhere(source_files, lambda model: [] if isinstance(model, FakeModel) else source_files(model))
    patches.everywhere(describe_platform, lambda runtime: stage_pb2.Platform(system="simulated"))
    patches.everywhere(warn_about_gpu, _ignore)
    patches.everywhere(cpu_tag.machine_secret_file, lambda: PROCESS.get().machine.secret_file)
    patches.function(cpu_tag, "_machine_secret", lambda: PROCESS.get().machine.name.encode())
    patches.function(wake_lock, "inhibitors", tuple)
    patches.function(battery, "is_on_battery", lambda: PROCESS.get().machine.is_on_battery)
