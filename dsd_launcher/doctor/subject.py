"""The doctor examines a `dsd up`, a node of `dsd-node start`, or a machine that has neither. Each gets the same checks
of the machine. The members of a private swarm are then asked about each other, whereas strangers only dial this machine back.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from dsd_core.address import Address
from dsd_core.local_state.home_files import HOW_TO_START, LauncherState, Phase, Setup
from dsd_core.local_state.node_files import NodeState, join_token_of
from dsd_core.network.access.founder import founders_key
from dsd_core.network.seeds import Seeds
from dsd_launcher.home import Home
from dsd_launcher.plain_node import PlainNode
from dsd_launcher.ports import choose_ports
from dsd_launcher.saved_setup import node_config_of
from dsd_launcher.up_options import as_text
from dsd_node.commands.findings import Finding, Level
from dsd_node.commands.saved_options import Options
from dsd_node.commands.status import findings_of
from dsd_node.node_config import NodeConfig

NO_SETUP = Setup(())


@dataclass(frozen=True, slots=True)
class Subject:
    config: NodeConfig
    """The settings of its node."""
    setup: Setup = NO_SETUP
    directory: Path | None = None
    """Where its report goes."""
    start_command: str = "`dsd up`"
    state: LauncherState | None = None
    """The instance's state, or None unless it runs."""
    fallback: str | None = None
    """The running node's note on its build of llama.cpp, if it publishes one."""
    has_service: bool = False
    notes: Sequence[Finding] = ()
    """The subject reports this about itself."""
    checks_model: bool = False
    checks_port: bool = False
    """Whether to test its identity, its port, and the way in from its peers."""
    members: Seeds | None = None
    """The private swarm to examine."""
    peers_dir: Path | None = None
    """The directory in which it has saved further addresses of that swarm."""


def of_new_machine(home: Home) -> Subject:
    says = f"this machine is in no swarm yet; {HOW_TO_START}"
    if home.relay_dir.exists():
        says = "this machine only relays; `dsd doctor` on any member tests the paths to it"
    return Subject(node_config_of(NO_SETUP), notes=[Finding("swarm", Level.NOTE, says)])


def of_home(home: Home, setup: Setup, state: LauncherState | None) -> Subject:
    """`state` is None unless `dsd up` runs. Raises UsageError for damaged settings."""
    listen = Address.parse(state.listen) if state and state.listen else choose_ports(setup).node
    config = replace(node_config_of(setup), listen=listen, data_dir=home.node_dir)
    has_service = home.environment_file.exists()
    subject = Subject(config, setup, home.directory, state=state, has_service=has_service, checks_model=bool(setup.model))
    if setup.seeds.anchor is None:
        return replace(subject, notes=_notes_on(state), checks_port=True)
    peers_dir = home.node_dir if setup.seeds.may_serve else home.client_dir
    return replace(subject, members=Seeds.parse(home.client_join(setup, None)), peers_dir=peers_dir)


def of_plain_node(config: NodeConfig, options: Options, running: NodeState | None) -> Subject:
    """Describe a `running` plain node, or else a trial of its start with these settings. Raises UsageError."""
    setup = Setup((), config.model, options={flag: as_text(value) for flag, value in options.items() if flag != "model"})
    subject = Subject(config, setup, config.data_dir, "`dsd-node start`", checks_model=True, checks_port=True)
    if config.data_dir is None:
        return subject
    node = PlainNode(config.data_dir)
    subject = replace(subject, start_command=node.start_command, has_service=node.environment_file.exists())
    if running is None:
        return subject
    seeds = Seeds.parse([join_token_of(config.data_dir, running)])
    return replace(
        subject,
        config=replace(config, listen=Address(config.listen.host, Address.parse(running.listen).port)),
        setup=replace(setup, is_founder=founders_key(config.data_dir, seeds.secret) is not None),
        state=node.read_state(),
        fallback=running.fallback,
        notes=list(findings_of(running)),
        members=seeds if seeds.anchor else None,
        peers_dir=config.data_dir,
    )


def _notes_on(state: LauncherState | None) -> list[Finding]:
    if state is None:
        return [Finding("node", Level.WARNING, "DSD is stopped; `dsd up` starts it, and `dsd logs` shows how it ended")]
    is_stuck = state.phase in (Phase.WAITING, Phase.RESTARTING)
    found = [Finding("node", Level.WRONG if is_stuck else Level.OK, state.describe())]
    problems = {"node": state.problem, "swarm": state.outage}
    return [*found, *(Finding(subject, Level.WARNING, says) for subject, says in problems.items() if says)]
