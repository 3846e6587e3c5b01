"""Gathers the facts about a home. It contacts only the swarm's members and the home's own router."""

import asyncio
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import click

from dsd_core.address import DEFAULT_PORT, Address
from dsd_core.disk.stored_models import root
from dsd_core.errors import UsageError
from dsd_core.home_files import HOW_TO_START, Setup, State
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.network.identity import KEY_FILE, Identity
from dsd_core.network.joining import last_swarm
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.links.interfaces import local_hosts
from dsd_core.network.seeds import Seeds
from dsd_core.node_files import node_directories, running_nodes
from dsd_core.release import RELEASE
from dsd_core.waiting import Reason, describe_problem
from dsd_launcher.doctor.facts import Facts
from dsd_launcher.doctor.probes import probe_swarm
from dsd_launcher.home import Home
from dsd_launcher.ports import choose_ports, is_taken
from dsd_launcher.saved_setup import chosen
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands.doctor import check_firewall, check_gpu, check_libraries, check_sysmem_fallback
from dsd_node.commands.findings import Finding, Level, check_fallback
from dsd_node.commands.status import findings_of
from dsd_node.llama_setup.build_status import fallback_in_use, outdated_build, unused_gpu
from dsd_node.membership.machine_report import published_name
from dsd_node.reachability.announced_address import evidence_of_members, investigate
from dsd_node.reachability.port_mapping import router_host


async def examine(home: Home, setup: Setup, state: State | None) -> Facts:
    """Examine a home, whose `state` is None unless `dsd up` runs. Raises UsageError for damaged settings."""
    has_node = setup.seeds.may_serve
    peer = Identity.load_or_create(home.node_dir).peer_id if has_node and (home.node_dir / KEY_FILE).exists() else None
    listen = Address.parse(state.listen) if state and state.listen else choose_ports(setup).node
    swarm = await probe_swarm(_seeds(home, setup, peer, listen if state else None), peer)
    own = next((record for record in swarm.present if record.peer == peer), None)

    may_ask_router = has_node and not listen.is_loopback and not click.BOOL(chosen(setup, node_cli, "no-port-mapping") or False)
    router, address = await router_host() if may_ask_router else None, None
    if peer and (announce := chosen(setup, node_cli, "announce")):
        absent = (each for each in swarm.members if each.record not in swarm.present)
        departed = [each.departure for each in absent if each.departure]
        evidence = evidence_of_members(Address.parse(announce), peer, swarm.present, departed, home.node_dir)
        address = await investigate(evidence, peer, router, swarm.seen_host)

    checks = []
    if has_node:
        checks = await asyncio.to_thread(_check_machine, setup, listen, own, is_running=state is not None)
        checks += await asyncio.to_thread(_check_fallback, home)

    return Facts(
        name=published_name(chosen(setup, node_cli, "name"), is_private=True) or "this machine",
        peer=peer,
        is_founder=setup.is_founder,
        release=RELEASE,
        state=state,
        has_network=bool(local_hosts()),
        checks=checks,
        free_bytes=_free_bytes(root(), home.directory),
        router_host=router,
        address=address,
        swarm=swarm,
    )


def check_without_setup(home: Home) -> list[Finding]:
    """Check a machine on which `dsd up` has never started."""
    checks = check_libraries(), *check_firewall(Address("0.0.0.0", DEFAULT_PORT))
    is_default = home.directory == Home().directory
    if found := check_volunteers_nodes(home):  # They have taken the GPU's memory.
        return [*found, *checks]
    says = f"this machine is in no swarm yet; {HOW_TO_START}"
    if home.relay_dir.exists():
        says = "this machine only relays; `dsd doctor` on any member tests the paths to it"
    elif any((path / last_swarm.FILE).exists() for path in (node_directories() if is_default else [home.directory])):
        says = "this machine's node is stopped; `dsd-node start` runs it again, and `dsd-node doctor` checks it"
    return [Finding("swarm", Level.NOTE, says), *checks, *check_fallback(fallback_in_use()), *check_gpu("auto")]


def check_volunteers_nodes(home: Home) -> list[Finding]:
    """Report the nodes that `dsd-node start` runs on this machine, or in the directory that the user has named."""
    nodes = running_nodes(None if home.directory == Home().directory else home.directory)
    note = Finding("node", Level.NOTE, "`dsd-node start` runs a node here; `dsd-node doctor` tests its network")
    return [finding for state in nodes.values() for finding in (note, *findings_of(state), *check_fallback(state.fallback))]


def _seeds(home: Home, setup: Setup, peer: PeerId | None, listen: Address | None) -> Seeds:
    """Return this machine's running node, the peers that it has saved, and those of its invitation."""
    seeds = Seeds.parse(home.client_join(setup, None))
    peers = list(seeds.peers)
    with suppress(UsageError):  # The node reports a damaged file.
        saved = LastSwarm(home.node_dir if peer else home.client_dir).seeds(())
        peers[:0] = saved.peers if saved.swarm == seeds.swarm else ()
    peers = [seed for seed in peers if peer is None or seed[1] != peer]
    if peer and listen:
        peers.insert(0, (Address("127.0.0.1", listen.port) if listen.is_unspecified else listen, peer))
    return replace(seeds, peers=tuple(peers))


def _check_machine(setup: Setup, listen: Address, own: PeerRecord | None, *, is_running: bool) -> list[Finding]:
    """Run the GPU's self-test only while the node is stopped, since a running one has taken the memory."""
    device = chosen(setup, node_cli, "device") or "auto"
    found = [check_libraries(), *check_firewall(listen)]
    if not is_running:
        if is_taken(listen.port):
            found.append(Finding("port", Level.WRONG, f"another program uses port {listen.port}; stop it, or change --listen"))
        return [*found, *check_gpu(device)]
    gpu = own.machine.gpu if own else ""
    if device != "cpu" and (problem := outdated_build() if gpu else unused_gpu()):
        found.append(Finding("GPU", Level.WARNING, problem))
    elif own and own.machine.problem == Reason.GPU_MEMORY:
        found.append(Finding("GPU", Level.WARNING, f"{own.machine.layout}: {describe_problem(Reason.GPU_MEMORY)}"))
    elif own and own.role is not Role.RELAY:
        found.append(Finding("GPU", Level.OK, "; ".join(filter(None, (gpu or "none is in use", own.machine.layout)))))
    return [*found, *check_sysmem_fallback()] if gpu else found


def _check_fallback(home: Home) -> list[Finding]:
    """Only a running node knows its model's architecture, and so what the fallback costs it."""
    node = running_nodes(home.node_dir).get(home.node_dir)
    return check_fallback(node.fallback if node else fallback_in_use())


def _free_bytes(*directories: Path) -> dict[str, int]:
    """Return the free space by directory, with one entry for each file system."""
    existing = (next(path for path in (each, *each.parents) if path.exists()) for each in directories)
    return {str(path): shutil.disk_usage(path).free for path in {path.stat().st_dev: path for path in existing}.values()}
