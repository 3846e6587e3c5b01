"""The commands of the node and the gateway, from this machine's setup."""

from collections.abc import Sequence

from dsd_client.__main__ import cli as client_cli
from dsd_core.cli import settings
from dsd_core.local_state.fetched_drafter import FETCHED, needs_fetching
from dsd_core.local_state.home_files import Setup
from dsd_core.sizes import GIB
from dsd_launcher.child import ChildProgram
from dsd_launcher.home import Home
from dsd_launcher.ports import Ports, second_listen
from dsd_launcher.saved_setup import chosen
from dsd_launcher.second_model import SECOND, Reserve
from dsd_launcher.up_options import FOR_GATEWAY, FOR_NODE, LIMIT_FLAGS, PREFIX_CACHE_GIB, SECRETS, as_arguments
from dsd_node.__main__ import cli as node_cli
from dsd_node.second_node import directory_beside

NODE, GATEWAY = "node", "gateway"


def node_program(home: Home, setup: Setup, ports: Ports, new_options: Sequence[str] = ()) -> ChildProgram:
    # In a public swarm the prompts are those of strangers, and a volunteer has not asked to store them.
    disk = chosen(setup, node_cli, "prefix-cache-disk") or str(PREFIX_CACHE_GIB if setup.seeds.anchor else 0)
    values = {**setup.options, "listen": str(ports.node), "prefix-cache-disk": disk}
    arguments = ["start", f"--pause-dir={home.directory}", f"--data-dir={home.node_dir}", *_common_arguments(setup.model)]
    arguments += as_arguments(FOR_NODE.values(), values)
    arguments += [f"--new-option={flag}" for flag in new_options]
    if needs_fetching(drafter := drafter_of(setup)):
        arguments.append(f"--reserve-for-drafter={drafter}")
    if second := setup.options.get("also"):
        arguments.append(f"--reserve-for-model={second}")
    return ChildProgram(NODE, "dsd_node", arguments, {"DSD_JOIN": " ".join(setup.join)})


def second_program(home: Home, setup: Setup, ports: Ports, reserve: Reserve) -> ChildProgram:
    """The second node joins as this machine's clients do, so the founder's is admitted even with the shared code retired."""
    values = {
        **{flag: value for flag, value in setup.options.items() if flag in LIMIT_FLAGS},
        "listen": str(second_listen(ports)),
        "layers": f"0:{reserve.layers}",
        "device": reserve.device,
        "memory": str(reserve.memory_bytes / GIB),
    }
    arguments = ["start", f"--beside={home.node_dir}", f"--data-dir={directory_beside(home.node_dir)}"]
    arguments += [*_common_arguments(reserve.model), *as_arguments(FOR_NODE.values(), values)]
    return ChildProgram(SECOND, "dsd_node", arguments, {"DSD_JOIN": " ".join(home.client_join(setup, ports.node))})


def gateway_program(home: Home, setup: Setup, ports: Ports) -> ChildProgram:
    arguments = [str(home.directory), "serve", *_common_arguments(None if setup.is_founder else setup.model)]
    arguments += [f"--data-dir={home.client_dir}", f"--port={ports.gateway}", f"--drafter={client_drafter(setup, '')}"]
    arguments += as_arguments(FOR_GATEWAY, setup.options)
    environment = {"DSD_JOIN": " ".join(home.client_join(setup, ports.node))}
    for flag in setup.options.keys() & {option.flag for option in SECRETS}:
        environment[settings.variable(client_cli.options[flag])] = setup.options[flag]
    return ChildProgram(GATEWAY, "dsd_launcher.gateway", arguments, environment)


def _common_arguments(model: str | None) -> list[str]:
    return ["--wait", "--json", "--log-format=json", *([f"--model={model}"] if model else [])]


def drafter_of(setup: Setup) -> str:
    """Return the --drafter in force. A client that is set not to draft needs no draft model."""
    if chosen(setup, client_cli, "speculation") == "off" or chosen(setup, client_cli, "head-drafts") == "only":
        return "none"
    return chosen(setup, client_cli, "drafter") or "auto"


def client_drafter(setup: Setup, fetched: str) -> str:
    """Return the `drafter` of this machine's clients, given the one that the node has `fetched`, or ""."""
    drafter = drafter_of(setup)
    return (fetched or FETCHED) if needs_fetching(drafter) and setup.seeds.may_serve else drafter
