"""Gathers the facts about a subject. It contacts only its swarm, the home's own router, and the hub for a model's header."""

import asyncio
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord
from dsd_core.network.identity import KEY_FILE, Identity
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.links.interfaces import local_hosts
from dsd_core.network.seeds import Seeds
from dsd_core.release import RELEASE
from dsd_engine.weights.disk.stored_models import root
from dsd_launcher.doctor.facts import Facts
from dsd_launcher.doctor.probes import probe_swarm
from dsd_launcher.doctor.subject import Subject
from dsd_launcher.ports import is_taken
from dsd_node.commands.findings import Finding, Level, check_fallback
from dsd_node.commands.machine_checks import check_gpu, check_gpu_in_use, check_libraries, check_model
from dsd_node.commands.network_checks import check_firewall, check_network
from dsd_node.llama_setup.build_status import fallback_in_use
from dsd_node.membership.machine_report import published_name
from dsd_node.reachability.announced_address import evidence_of_members, investigate
from dsd_node.reachability.port_mapping import router_host


async def examine(subject: Subject) -> Facts:
    facts = Facts(
        start_command=subject.start_command,
        is_founder=subject.setup.is_founder,
        release=RELEASE,
        state=subject.state,
        free_bytes=_free_bytes(root(), *filter(None, [subject.directory])),
    )
    if subject.members:
        facts = await _with_members(facts, subject, subject.members)
    checks = [*subject.notes]
    if subject.setup.seeds.may_serve:
        own = next((record for record in facts.swarm.present if record.peer == facts.peer), None)
        checks += await _check_machine(subject, own)
        checks += await _check_port(subject)
    return replace(facts, checks=checks)


async def _check_machine(subject: Subject, own: PeerRecord | None) -> list[Finding]:
    """The GPU and the model are tried only while the node is stopped, since a running one has taken the memory."""
    config = subject.config
    found = [await asyncio.to_thread(check_libraries)]
    if subject.state:
        found += await asyncio.to_thread(check_gpu_in_use, config.device, own)
    else:
        found += await asyncio.to_thread(check_gpu, config.device)
        if subject.checks_model:
            return [*found, *await check_model(config)]
    fallback = await asyncio.to_thread(fallback_in_use) if subject.fallback is None else subject.fallback
    return [*found, *check_fallback(fallback)]


async def _check_port(subject: Subject) -> list[Finding]:
    listen = subject.config.listen
    found = await asyncio.to_thread(check_firewall, listen, has_service=subject.has_service)
    if subject.checks_port:
        found += await check_network(subject.config)
    elif subject.members and not subject.state and is_taken(listen.port):
        found.append(Finding("port", Level.WRONG, f"another program uses port {listen.port}; stop it, or change --listen"))
    return found


async def _with_members(facts: Facts, subject: Subject, seeds: Seeds) -> Facts:
    config, node_dir = subject.config, subject.config.data_dir
    assert node_dir
    peer = Identity.load_or_create(node_dir).peer_id if seeds.may_serve and (node_dir / KEY_FILE).exists() else None
    swarm = await probe_swarm(_with_known_peers(seeds, subject, peer), peer)
    may_ask_router = seeds.may_serve and config.port_mapping and not config.listen.is_loopback
    router = await router_host() if may_ask_router else None
    address = None
    if peer and config.announce:
        departed = [each.departure for each in swarm.members if each.departure and each.record not in swarm.present]
        evidence = evidence_of_members(config.announce, peer, swarm.present, departed, node_dir)
        address = await investigate(evidence, peer, router, swarm.seen_host)
    name = published_name(config.name, is_private=True) or "this machine"
    has_network = bool(local_hosts())
    return replace(facts, name=name, peer=peer, has_network=has_network, router_host=router, address=address, swarm=swarm)


def _with_known_peers(seeds: Seeds, subject: Subject, peer: PeerId | None) -> Seeds:
    """Put this machine's running node and the peers that it has saved before those of its invitation."""
    peers, listen = list(seeds.peers), subject.config.listen
    with suppress(UsageError):  # The node reports a damaged file.
        saved = LastSwarm(subject.peers_dir).seeds(())
        peers[:0] = saved.peers if saved.swarm == seeds.swarm else ()
    peers = [seed for seed in peers if peer is None or seed[1] != peer]
    if peer and subject.state:
        peers.insert(0, (Address("127.0.0.1", listen.port) if listen.is_unspecified else listen, peer))
    return replace(seeds, peers=tuple(peers))


def _free_bytes(*directories: Path) -> dict[str, int]:
    """Return the free space by directory, with one entry for each file system."""
    existing = (next(path for path in (each, *each.parents) if path.exists()) for each in directories)
    return {str(path): shutil.disk_usage(path).free for path in {path.stat().st_dev: path for path in existing}.values()}
