"""Turns the options of `dsd-node` into a `NodeConfig`. An option sets the field that it is named after."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import click

from dsd_core.membership.record import Role
from dsd_core.system import data_dirs
from dsd_engine.model.memory_options import MemoryOptions
from dsd_node.commands.option_table import NODE_OPTIONS
from dsd_node.node_config import NodeConfig
from dsd_node.reachability.hosts import default_listen
from dsd_node.relay.limits import RelayConfig
from dsd_node.sizing import SECOND_CONTEXT_TOKENS, SESSIONS, Sizing


def node_config(given: Mapping[str, Any]) -> NodeConfig:
    """Return the settings for the running command's arguments. Raises UsageError."""
    fields: dict[str, Any] = {"model": None, "layers": None, **given}
    fields |= {each.name: each.convert(given[each.name]) for each in NODE_OPTIONS.values() if given.get(each.name) is not None}
    is_plain = given.get("insecure_loopback")
    listen = fields["listen"] = fields.get("listen") or default_listen(() if is_plain else given.get("join", ()))
    if is_plain:
        listen.require_loopback()
    fields["data_dir"] = given.get("data_dir") or data_dirs.of_node(listen.port)
    take = fields.pop
    for name in ("fresh", "chat_template", "yarn"):  # `with_saved_options` applies these.
        take(name, None)
    if "relay_nodes" in given:
        fields["relay"] = RelayConfig(take("relay_nodes"), take("relay_bandwidth"), take("relay_port", None))
    if "sessions" in given:
        source_of, default = click.get_current_context().get_parameter_source, click.core.ParameterSource.DEFAULT
        min_sessions = 1 if source_of("sessions") is default else given["sessions"]
        options = MemoryOptions(
            cpu_moe=take("cpu_moe"),
            swa_full=take("swa_full"),
            expert_cache_bytes=take("expert_cache", None) or 0,
            expert_cache_cpu_share=take("expert_cache_cpu_share", 0.0),
        ).with_kv_setting(take("kv_cache_type"))
        others = take("reserve_for_drafter"), take("reserve_for_model", None)
        fields["sizing"] = Sizing(take("context_length"), take("sessions"), options, min_sessions, *others)
    config = NodeConfig(**fields)
    return _as_second_node(config) if config.beside else config


def _as_second_node(config: NodeConfig) -> NodeConfig:
    """Drop the settings of the environment and of config.toml that are meant for a machine's first node.

    That one alone relays, maps ports and is found on the LAN. It also ends this one for every kind of pause.
    """
    return replace(
        config,
        role=Role.TARGET,
        sizing=Sizing(SECOND_CONTEXT_TOKENS // SESSIONS, SESSIONS, MemoryOptions()),
        dtype="auto",
        draft_head="off",
        deterministic=False,
        recommend_drafter=None,
        idle_unload_seconds=None,
        prefix_cache_disk_bytes=0,
        hours=None,
        serve_on_battery=True,
        announce=None,
        metrics=None,
        relay=RelayConfig(nodes=0),
        port_mapping=False,
        lan=False,
    )
