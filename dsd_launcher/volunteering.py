"""Describes the terms that a volunteer sees before `dsd up` joins a public swarm."""

from dataclasses import replace

import click

from dsd_client.__main__ import cli as client_cli
from dsd_core.address import Address
from dsd_core.local_state.fetched_drafter import needs_fetching
from dsd_core.local_state.home_files import Setup
from dsd_launcher.home import Home
from dsd_launcher.ports import Ports
from dsd_launcher.programs import drafter_of
from dsd_launcher.saved_setup import chosen, node_config_of
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands.option_table import NODE_OPTIONS
from dsd_node.relay.limits import parse_nodes
from dsd_node.switching.hosting import TERMS, follows_host


def describe_terms(home: Home, setup: Setup, ports: Ports) -> str:
    """Return what this machine gives and exposes with the options in force, each with the flag that limits it."""
    lines = ["This is a public swarm: anyone may join it, and use this machine."]
    lines += ["You give:", *(f"  - {text}" for text in _given(home, setup, ports.node))]
    lines += ["You expose:", *(f"  - {text}" for text in _exposed(home, setup, ports.node))]
    lines.append("`dsd pause` frees the memory, and `dsd down` or Ctrl-C stops it.\n")
    return "\n".join(lines)


def _given(home: Home, setup: Setup, listen: Address) -> list[str]:
    memory, hours = chosen(setup, node_cli, "memory"), chosen(setup, node_cli, "hours")
    gib = NODE_OPTIONS["traffic-limit"].read(chosen(setup, node_cli, "traffic-limit") or "0")
    given = [
        f"{f'{memory} GiB of' if memory else 'all free'} memory (--memory), and disk space for the layers (`dsd rm`)",
        f"the GPU or CPU for strangers' requests, {f'in the hours {hours}' if hours else 'at any time'} (--hours)",
        f"bandwidth for their hidden states, {f'up to {gib:g} GiB a month' if gib else 'without a cap'} (--traffic-limit)",
    ]
    if follows_host(replace(node_config_of(setup), data_dir=home.node_dir)):
        given.append(TERMS)
    if _is_on(setup, "serve-on-battery"):
        given.append("a laptop's battery (--no-serve-on-battery)")
    if _relays(setup, listen):
        megabits = chosen(setup, node_cli, "relay-bandwidth") or NODE_OPTIONS["relay-bandwidth"].default
        given.append(f"up to {megabits} Mbit/s as a relay, if others can dial this machine (--relay off)")
    if disk := NODE_OPTIONS["prefix-cache-disk"].read(chosen(setup, node_cli, "prefix-cache-disk") or "0"):
        given.append(f"up to {disk:g} GiB of disk for their cached prompts (--prefix-cache-disk)")
    if _is_on(setup, "share-weights"):
        given.append("the model's weights, to whoever asks (--no-share-weights)")
    if needs_fetching(drafter_of(setup)):
        given.append("for your own chats, the download of a small draft model (--drafter none)")
    return given


def _exposed(home: Home, setup: Setup, listen: Address) -> list[str]:
    name = chosen(setup, node_cli, "name")
    exposed = [
        f"to anyone: this machine's IP addresses, hardware, system and totals{f', and the name {name}' if name else ''}",
        "to other volunteers: all that you send through the page, the API or `dsd chat`. Send nothing private",
    ]
    if not listen.is_loopback:
        ports = f"TCP port {listen.port}{' and that of the relay' if _relays(setup, listen) else ''}"
        mapping = "" if _is_on(setup, "no-port-mapping") else ", which the router is asked to open by UPnP (--no-port-mapping)"
        exposed.append(f"to the network: {ports}{mapping}")
    host = chosen(setup, client_cli, "host") or "localhost"
    if not Address(host.strip("[]"), 0).is_loopback:
        exposed.append(f"to whoever has the API key: the page and the API, on {host} (--host=)")
    if home.pairing_file.exists():
        exposed.append("to paired devices: the page, so volunteers can read their chats too (`dsd pair --forget`)")
    return exposed


def _relays(setup: Setup, listen: Address) -> bool:
    nodes = chosen(setup, node_cli, "relay")
    return parse_nodes(nodes) != 0 if nodes else not listen.is_loopback


def _is_on(setup: Setup, flag: str) -> bool:
    return bool(click.BOOL(chosen(setup, node_cli, flag) or False))
