"""The message that a node prints when it starts serving."""

import json
import sys
from collections.abc import Mapping

from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import Role
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.system.shell import command_line
from dsd_engine.model.draft_head import head_of
from dsd_engine.model.interface import Model, Span
from dsd_node.membership.endpoints import Endpoints
from dsd_node.node_config import NodeConfig


def print_ready(
    config: NodeConfig,
    source: Model,
    span: Span,
    endpoints: Endpoints,
    peer: PeerId,
    join: JoinToken,
    summary: Mapping[str, object] | None = None,
    *,
    has_target: bool = True,
) -> None:
    """Print the node's layers, reachability and address, its join token, and a client command to try.

    `summary` has further fields for JSON, about the span's memory. Without a target model in the swarm, no command works.
    """
    address, layers = endpoints.addresses[0], span.layers
    if config.json:
        message = {
            "event": "ready",
            "address": str(address),
            "peer_id": peer,
            "join": join.encode(),
            "model": source.name,
            "layers": [layers.start, layers.stop],
            "reachability": endpoints.reachability,
            "relays": [str(relay) for relay in endpoints.relays],
            **(summary or {}),
        }
        print(json.dumps(message), flush=True)
        return
    what = "drafting with" if config.role is Role.DRAFTER else f"layers {layers.start}:{layers.stop} of"
    quantisation = f" ({source.shape.quantisation})" if source.shape.quantisation else ""
    # Scripts take the address and the token from the ends of their lines.
    print(f"ready: {what} {source.name}{quantisation}, {endpoints.describe()}, on {address}", file=sys.stderr)
    if head := head_of(span):
        print(f"drafting with its {head.info.kind} head", file=sys.stderr)
    print(f"join with --join {join.encode()}", file=sys.stderr, flush=True)
    if has_target:
        print(f"try: {client_command(config, source.name, join)}", file=sys.stderr, flush=True)


def print_relay_ready(config: NodeConfig, endpoints: Endpoints, peer: PeerId, join: JoinToken) -> None:
    """Print a dedicated relay's reachability, address and join token."""
    address, token = str(endpoints.addresses[0]), join.encode()
    if config.json:
        message = {"event": "ready", "address": address, "peer_id": peer, "join": token, "reachability": endpoints.reachability}
        print(json.dumps(message), flush=True)
    else:
        print(f"ready: relaying, {endpoints.describe()}, on {address}\njoin with --join {token}", file=sys.stderr, flush=True)


def client_command(config: NodeConfig, model: str, join: JoinToken) -> str:
    """Return a shell command that chats with the swarm. A private swarm's token is a secret, so it stays a placeholder."""
    words = ["dsd-client", "chat", "--join", "TOKEN" if join.swarm else str(join.seeds[0][0])]
    words += ["--drafter", "swarm"] if config.role is Role.DRAFTER else ["--model", model]
    if config.insecure_loopback:
        words.append("--insecure-loopback")
    return command_line(words)
