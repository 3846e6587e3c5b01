"""The doctor's report, for a public bug tracker. It leaves out the log, which holds prompts at the level DEBUG."""

import platform
import re
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from dsd_core.errors import without_codes
from dsd_core.local_state.home_files import Setup
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.reporting.missing_machines import machine_name
from dsd_core.sizes import format_bytes
from dsd_launcher.doctor.facts import Facts, ListedMachine
from dsd_launcher.output import printable
from dsd_launcher.up_options import REPORTED_FLAGS
from dsd_node.commands.findings import Finding

_IP_ADDRESS = re.compile(r"\d+(?:\.\d+){3}|(?:[0-9a-fA-F]{0,4}:){2,7}[0-9a-fA-F]{1,4}")
_HOST_NAME = re.compile(r"([\w-]+(?:\.[\w-]+)+):\d+")


def render_report(setup: Setup, facts: Facts, found: Sequence[Finding]) -> str:
    """Return the report as Markdown."""
    state = facts.state
    role = "founder" if setup.is_founder else "member" if setup.seeds.may_serve else "guest"
    options = (f"--{flag}={value if flag in REPORTED_FLAGS else '(set)'}" for flag, value in setup.options.items())
    system = f"{platform.system()} {platform.release()} {platform.machine()}"
    sections = {
        "Findings": [finding.describe() for finding in found],
        "This machine": [
            f"{facts.name or 'a machine'}, {role}, DSD {facts.release}, {system}",
            " ".join(filter(None, (facts.start_command.strip("`"), setup.model, *options))),
            f"{state.describe()}; drafts: {state.drafts or 'none'}" if state else "stopped",
        ],
        "Members": list(map(_describe, facts.swarm.members)) or ["none is known"],
    }
    # No text from a peer can end an indented block.
    blocks = (f"### {title}\n\n" + "".join(f"    {printable(line)}\n" for line in lines) for title, lines in sections.items())
    return _anonymised("\n".join(blocks), facts)


def _describe(member: ListedMachine) -> str:
    record, machine, span = member.record, member.record.machine, member.record.holding.span
    parts = (
        f"DSD {record.release or '?'}",
        "no answer" if member.error else record.state.value,
        f"layers {span.start}:{span.stop} of {record.holding.model}" if span else "no layers",
        f"{machine.gpu or 'CPU'} with {format_bytes(machine.memory_bytes)}",
        machine.layout,
        f"KV cache of {record.capacity.total_positions} tokens",
        f"{record.reachability} at {' and '.join(map(str, record.relays or record.addresses))}",
        machine.problem,
    )
    return f"{machine_name(record)}: {', '.join(filter(None, parts))}"


def _anonymised(text: str, facts: Facts) -> str:
    """Hide join codes and the user's directory, and number the public hosts, which would locate the members' homes."""
    addresses = [address for each in facts.swarm.members for address in (*each.record.addresses, *each.record.relays)]
    addresses += [seed.address for seed in facts.swarm.seed_failures] + ([facts.address.announced] if facts.address else [])
    hosts = [address.host for address in addresses] + _HOST_NAME.findall(text)
    for candidate in _IP_ADDRESS.findall(text):
        with suppress(ValueError):
            ip_address(candidate)
            hosts.append(candidate)
    public = dict.fromkeys(host for host in hosts if scope_of(host) is Scope.INTERNET and not host.isalnum())
    for number, host in enumerate(sorted(public, key=len, reverse=True), 1):
        text = text.replace(host, f"public-host-{number}")
    return without_codes(text.replace(str(Path.home()), "~") if Path.home().name else text)
