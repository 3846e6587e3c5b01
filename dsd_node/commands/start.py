"""`dsd-node start`: listen, load a span, print the ready message, and serve until stopped."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from dsd_core.errors import DsdError, StorageFull, UsageError
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.founder import PROOFS_FILE, create_swarm, saved_proof
from dsd_core.network.access.swarm_secret import swarm_id
from dsd_core.network.seeds import Seeds
from dsd_core.network.tls.known_peers import KnownPeers
from dsd_core.network.transport import Secure, transport
from dsd_core.system.tasks import in_background
from dsd_engine.loader.capabilities import reporting_reads
from dsd_engine.model.interface import Span
from dsd_engine.model.loading_bar import loading_bar
from dsd_node.commands.libraries import require_sound_libraries
from dsd_node.commands.node_news import follow_node, line_writer
from dsd_node.commands.owner_controls import under_owners_control
from dsd_node.commands.saved_options import SavedOptions, as_flags
from dsd_node.directory_lock import DirectoryLock
from dsd_node.listening import wait_for_addresses
from dsd_node.membership.own_admission import while_admitted
from dsd_node.membership.swarm_membership import find_seeds
from dsd_node.metrics import Metrics
from dsd_node.node import Node
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.outdated_options import OutdatedOptions
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.prefix_expiry import expire_hourly
from dsd_node.saved_totals import keep_totals
from dsd_node.span_loader import Load
from dsd_node.switching.hosting import TERMS, follows_host, keep_consent, with_own_host

log = logging.getLogger(__name__)

LISTEN_POLL_SECONDS = 0.1


async def serve(
    config: NodeConfig, load: Load | None = None, *, status: NodeStatus | None = None, keeps_totals: bool = True
) -> None:
    """Run a node until it is stopped. Raises DsdError if it cannot start.

    With automatic layer placement, the node switches to other layers when the swarm is faster or complete that way.
    """
    require_sound_libraries()
    status = status or NodeStatus(config)
    while True:
        try:
            return await _serve(config, load, status, keeps_totals=keeps_totals)
        except OutdatedOptions as outdated:
            log.warning("%s", outdated)
            config = outdated.config


async def _serve(config: NodeConfig, load: Load | None, status: NodeStatus, *, keeps_totals: bool) -> None:
    seeds = find_seeds(config.join, private=config.private, data_dir=config.data_dir)
    secret, invitation = seeds.secret, seeds.invitation
    ends = transport(config.data_dir, insecure_loopback=config.insecure_loopback, secret=secret, invitation=invitation)
    if config.join and not isinstance(ends, Secure):
        raise UsageError("nodes without TLS cannot gossip", "leave out --join, and give the client each node's address")
    if isinstance(ends, Secure) and seeds.secret:
        seeds, ends = _as_founder(seeds, ends, config.data_dir)
    elif isinstance(ends, Secure) and not seeds.anchor:
        seeds = _in_public_swarm(seeds, ends, config)
    metrics = Metrics()
    async with AsyncExitStack() as cleanup:
        lock = cleanup.enter_context(DirectoryLock(config.data_dir))
        await cleanup.enter_async_context(in_background(expire_hourly(config.data_dir, lock)))
        if keeps_totals:  # Its last save precedes the release of the lock.
            await cleanup.enter_async_context(in_background(_keep_totals(config, status)))
        async with while_admitted(ends.access, status, config.round_seconds):
            await wait_for_addresses(config, status)
            if config.metrics:
                await cleanup.enter_async_context(metrics.served(config.metrics))
            await Node(config, seeds, ends, metrics, status).run(load or partial(_load, status=status), lock)


async def serve_for_volunteer(config: NodeConfig, options: SavedOptions | None, log_format: str) -> None:
    """Run a node that no `dsd up` supervises: it saves its own options and log, and reports its own state."""
    async with under_owners_control(config) as to_file:
        await _serve_and_report(config, options, line_writer(config, log_format, to_file))


async def _serve_and_report(config: NodeConfig, options: SavedOptions | None, say: Callable[[str], None]) -> None:
    status = NodeStatus(config)
    if options and (flags := as_flags(options.reused)):  # It comes first, since one of them may make the start fail.
        say(f"options: {flags}, as at the last start; --fresh forgets them")
    if options and (flags := as_flags(options.forgotten)):
        say(f"options: no longer {flags}, since this start names a swarm, address or model")
    if _is_new_follower(config):
        say(f"terms: this node downloads and serves {TERMS}")
    if options:
        status.on_switch = options.forget_model

    async def report() -> None:
        await _until_started(status)
        if options:
            seeds = find_seeds(config.join, private=config.private, data_dir=config.data_dir)
            options.save(is_private=seeds.anchor is not None)
        if status.listening:
            await follow_node(config, status, say)

    try:
        async with in_background(report()):
            await serve(config, status=status)
    except DsdError:
        if options and status.listening and not status.has_loaded:
            options.roll_back()
        raise


async def _keep_totals(config: NodeConfig, status: NodeStatus) -> None:
    await _until_started(status)
    if config.data_dir and status.listening:
        await keep_totals(config.data_dir, status)


async def _until_started(status: NodeStatus) -> None:
    """Wait for the node's port and lock, before which the directory may be another's. A node without TLS joins no swarm."""
    while not (status.listening or status.has_loaded):  # noqa: ASYNC110 - the loading thread sets one of them
        await asyncio.sleep(LISTEN_POLL_SECONDS)


def _is_new_follower(config: NodeConfig) -> bool:
    """Return whether this start names a public swarm, whose host will choose the node's model."""
    return bool(config.join) and Seeds.parse(config.join).anchor is None and follows_host(config)


def _in_public_swarm(seeds: Seeds, ends: Secure, config: NodeConfig) -> Seeds:
    """Settle who the host is, as far as that is known, and whether this node follows it."""
    seeds = with_own_host(seeds, config, ends.peer_id)
    ends.access.expect(seeds.host)  # A revoked node then ends before it listens.
    if seeds.host != ends.peer_id:
        with suppress(StorageFull):  # The node warns of that when it saves its peers.
            keep_consent(config.data_dir)
    return seeds


def _as_founder(seeds: Seeds, ends: Secure, data_dir: Path | None) -> tuple[Seeds, Secure]:
    """Add the proof that this node created its private swarm. A new swarm's secret is derived from the node's key for that."""
    if seeds.peers or seeds.code or seeds.invitation:
        seeds = replace(seeds, founder_proof=saved_proof(ends.peer_id, data_dir, seeds.secret))
    else:
        if data_dir and (data_dir / PROOFS_FILE).exists():
            log.warning("this key has founded a swarm before, whose members the new one refuses; to go back, --join that")
        code, proof = create_swarm(ends.peer_id, data_dir)
        seeds = Seeds((), swarm_id(code.secret), code.secret, founder_proof=proof)
    if seeds.founder_proof is None or seeds.secret is None:
        return seeds, ends
    # The founder's own invitation stays out of `seeds`, and so out of the join tokens that it prints.
    access = AccessControl.of_founder(ends.identity, seeds.founder_proof, seeds.secret, data_dir)
    return seeds, Secure(ends.identity, KnownPeers(data_dir), access=access)


def _load(plan: ServingPlan, layers: range, status: NodeStatus | None = None) -> Span:
    with loading_bar(f"layers {layers.start}:{layers.stop}") as draw:

        def on_download(loaded: int, total: int) -> None:
            draw(loaded, total)
            if status:
                status.report_progress(layers, loaded, total)

        def on_read(loaded: int, total: int) -> None:
            draw(loaded, total)
            if status:
                status.report_reading(layers, loaded, total)

        span = reporting_reads(plan.runtime, on_read).load(layers, on_download)
    if status:
        status.report_loaded()
    return span
