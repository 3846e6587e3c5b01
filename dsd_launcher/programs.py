"""The commands of the node and the gateway, from this machine's setup."""


from dsd_client.__main__ import cli as client_cli
from dsd_core.cli import settings
from dsd_core.fetched_drafter import FETCHED, needs_fetching
from dsd_core.home_files import Setup
from dsd_core.sizes import GIB
from dsd_launcher.child import Program
from dsd_launcher.home import Home
from dsd_launcher.ports import Ports, second_listen
from dsd_launcher.saved_setup import chosen
from dsd_launcher.second_model import SECOND, Reserve
from dsd_launcher.up_options import options_for
from dsd_node.__main__ import cli as node_cli
from dsd_node.second_node import directory_beside

NODE, GATEWAY = "node", "gateway"
PREFIX_CACHE_GIB = "20"
"""The disk budget of cached prefixes: a few long conversations of a large model."""


def node_program(home: Home, setup: Setup, ports: Ports) -> Program:
    disk = chosen(setup, node_cli, "prefix-cache-disk") or PREFIX_CACHE_GIB
    options = {**options_for("node", setup.options), "data-dir": home.node_dir, "listen": ports.node, "prefix-cache-disk": disk}
    arguments = ["start", f"--pause-dir={home.directory}", *_common_arguments(setup.model)]
    arguments += [f"--{key}={value}" for key, value in options.items()]
    if setup.options.get("deterministic") == "on":
        arguments.append("--deterministic")
    if needs_fetching(drafter := drafter_of(setup)):
        arguments.append(f"--reserve-for-drafter={drafter}")
    if second := setup.options.get("also"):
        arguments.append(f"--reserve-for-model={second}")
    return Program(NODE, "dsd_node", arguments, {"DSD_JOIN": " ".join(setup.join)})


def second_program(home: Home, setup: Setup, ports: Ports, reserve: Reserve) -> Program:
    """It joins as this machine's clients do, so on the founder it is still admitted once the shared code is retired."""
    options = {
        **{flag: setup.options[flag] for flag in ("name", "upload-limit") if flag in setup.options},
        "beside": home.node_dir,
        "data-dir": directory_beside(home.node_dir),
        "listen": second_listen(ports),
        "layers": f"0:{reserve.layers}",
        "device": reserve.device,
        "memory": reserve.memory_bytes / GIB,
    }
    arguments = ["start", *_common_arguments(reserve.model), *(f"--{key}={value}" for key, value in options.items())]
    return Program(SECOND, "dsd_node", arguments, {"DSD_JOIN": " ".join(home.client_join(setup, ports.node))})


def gateway_program(home: Home, setup: Setup, ports: Ports) -> Program:
    arguments = [str(home.directory), "serve", *_common_arguments(None if setup.is_founder else setup.model)]
    arguments += [f"--data-dir={home.client_dir}", f"--port={ports.gateway}", f"--drafter={client_drafter(setup, '')}"]
    arguments += [f"--{key}={value}" for key, value in options_for("gateway", setup.options).items()]
    environment = {"DSD_JOIN": " ".join(home.client_join(setup, ports.node))}
    for key, value in options_for("gateway's environment", setup.options).items():
        environment[settings.variable(client_cli.options[key])] = value
    return Program(GATEWAY, "dsd_launcher.gateway", arguments, environment)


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
