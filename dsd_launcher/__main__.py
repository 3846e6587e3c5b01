"""The `dsd` command line. Modules are imported only when a command runs."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dsd_core.cli.grouped_help import GroupedCommand
from dsd_core.cli.option_types import UserPath
from dsd_launcher.command_group import PASS_ON, CommandGroup
from dsd_launcher.up_options import COMMON_UP_FLAGS, SAVED_OPTIONS, UP_OPTIONS, as_text
from dsd_node.commands.invitation_options import invitation_commands
from dsd_node.commands.model_options import CHAT_TEMPLATE, YARN, name_with_options

if TYPE_CHECKING:
    from dsd_launcher.home import Home
    from dsd_launcher.instance import Instance
    from dsd_node.commands.invitations import Invitations

PROGRAM = "dsd"
DATA_DIR = click.option(
    "--data-dir", type=UserPath(), metavar="DIR", help="Directory for the join code, keys and log. [default: the user's]"
)


def _home(data_dir: Path | None) -> "Home":
    """Open the launcher's directory for a command that reports on a running `dsd up`, which may be of another release."""
    from dsd_launcher.home import Home
    from dsd_launcher.running_release import warn_of_other_release

    warn_of_other_release(home := Home(data_dir))
    return home


def _instance(data_dir: Path | None) -> "Instance":
    """Find the `dsd up` or the node of `dsd-node start` that a command means."""
    from dsd_launcher.home import Home
    from dsd_launcher.instance_choice import choose_instance

    instance = choose_instance(data_dir)
    return _home(instance.directory) if isinstance(instance, Home) else instance


@click.group(cls=CommandGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110})
@click.version_option(package_name="dsd", prog_name=PROGRAM)
def cli() -> None:
    """Run one model on all of your machines.

    \b
    Examples:
      dsd up smollm2          on the first machine; prints the command for the others
      dsd up --join CODE      on each other machine
      dsd up --join HOST      volunteer in a public swarm
      dsd up                  any later time
      dsd use qwen3-8b        change the model on all machines; `dsd models` lists some
      dsd launch claude       run a coding agent on the swarm; also codex and opencode
      dsd pair                chat from a phone
      dsd invite NAME         give one person a code of their own; `dsd revoke NAME` ends it
      dsd service install     start it at login
    """


@cli.command(cls=GroupedCommand, common=COMMON_UP_FLAGS, params=list(UP_OPTIONS))
@click.argument("model", required=False)
@DATA_DIR
def up(
    model: str | None,
    named_model: str | None,
    join: tuple[str, ...],
    new: bool,
    chat_template: str | None,
    yarn: str | None,
    no_browser: bool,
    is_service: bool,
    verbose: bool,
    data_dir: Path | None,
    **given: str | bool | None,
) -> None:
    """Serve this machine's share of MODEL, the page and the API, until Ctrl-C.

    MODEL is a Hugging Face model id, a directory or a GGUF file. The first run creates a private swarm, or joins a swarm.

    The swarm, the model and the options are saved, so `dsd up` alone resumes. An empty value, as in --memory=, forgets an
    option. While it runs, a second `dsd up` changes --memory, --context-length, --drafter, --also, --reasoning, --idle-unload
    or --auto-switch.

    The gateway's further settings are in config.toml; `dsd config show` lists them.
    """
    from dsd_launcher.service.environment import enter_environment

    if is_service and data_dir:
        enter_environment(data_dir)
    from dsd_launcher.backup import refuse_second_swarm
    from dsd_launcher.saved_setup import updated
    from dsd_launcher.up import Presentation, naming_unsaved_options, up

    home = _home(data_dir)
    options = {flag: as_text(value) for flag, option in SAVED_OPTIONS.items() if (value := given[option.name]) is not None}
    argument = model if named_model is None else named_model
    update = partial(updated, argument=argument, join=join, options=options, new=new)
    update = partial(update, new_code=home.create_swarm, is_restored=home.is_restored, chat_template=chat_template, yarn=yarn)
    with naming_unsaved_options(home, options):
        if not (join or new):
            refuse_second_swarm(home)
        up(home, update, Presentation(opens_browser=not (no_browser or is_service), is_service=is_service, verbose=verbose))


@cli.command(params=[CHAT_TEMPLATE, YARN])
@click.argument("model")
@DATA_DIR
def use(model: str, chat_template: str | None, yarn: str | None, data_dir: Path | None) -> None:
    """Switch all machines to MODEL. Run it on the machine that created the swarm.

    It prints the plan, as `dsd plan` does. The present model serves until every machine has downloaded its new layers, and
    stays if one cannot; in a public swarm, only if the others cannot hold MODEL. Machines that were started with a model of
    their own keep it. Ctrl-C ends only this command; to cancel a switch, use the present model.

    --chat-template and --yarn stay with MODEL until they are set to off.
    """
    from dsd_launcher.switching import use

    use(_home(data_dir), name_with_options(model, chat_template, yarn) or model, is_default_home=data_dir is None)


@cli.command()
@DATA_DIR
def rebalance(data_dir: Path | None) -> None:
    """Move to the better split that `dsd status` names, although that pauses the model.

    The machines download their new layers first, and requests wait while they load them. In a public swarm, only the host may
    order it. Ctrl-C ends only this command.
    """
    from dsd_launcher.switching import rebalance

    rebalance(_instance(data_dir))


@cli.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@DATA_DIR
def models(as_json: bool, data_dir: Path | None) -> None:
    """List the models in the swarm, on this machine and in the catalogue, and what DSD stores.

    It reads the Hugging Face cache and the folders of LM Studio and Ollama. `dsd use` and `dsd up` take every name listed.
    """
    from dsd_launcher.models import print_models

    print_models(_home(data_dir), as_json=as_json, is_default_home=data_dir is None)


@cli.command()
@click.option("--forget", is_flag=True, help="Lock all paired devices out. The next `dsd pair` makes a new key.")
@DATA_DIR
def pair(forget: bool, data_dir: Path | None) -> None:
    """Show a QR code and a link that open the page on a phone.

    The gateway then also listens on this machine's networks, on a second port with a key of its own, until --forget.
    """
    from dsd_launcher import pairing

    (pairing.unpair if forget else pairing.pair)(_home(data_dir))


def _plain_node_dir(data_dir: Path | None) -> Path | None:
    from dsd_launcher.switching import plain_node_after_start

    return plain_node_after_start(_home(data_dir), is_default_home=data_dir is None)


def _open_invitations(data_dir: Path | None) -> "Invitations":
    from dsd_launcher.members import invitations_of
    from dsd_node.commands.invitations import Invitations

    plain = _plain_node_dir(data_dir)
    return Invitations(plain) if plain else invitations_of(_home(data_dir))


def _node_dir(data_dir: Path | None) -> Path | None:
    from dsd_launcher.home import Home

    home = Home(data_dir)
    return home.node_dir if home.setup_file.exists() else None


for _command in invitation_commands(DATA_DIR, _open_invitations, _plain_node_dir, _node_dir):
    cli.add_command(_command)


@cli.command()
@click.option("--join", multiple=True, metavar="CODE", help="The relay's invitation. [default: the last one]")
@click.option("--listen", metavar="HOST:PORT", help="Address to listen on. [default: all, with the invitation's port]")
@click.option("--relay-bandwidth", default=200.0, show_default=True, metavar="MBITS", help="Cap on its traffic, in Mbit/s.")
@DATA_DIR
def relay(join: tuple[str, ...], listen: str | None, relay_bandwidth: float, data_dir: Path | None) -> None:
    """Connect homes that cannot forward a port, from a small server.

    `dsd invite NAME --relay HOST` on the founder prints the command. It loads no model, and cannot read what it forwards.
    """
    from dsd_launcher.home import Home
    from dsd_launcher.relay import run_relay

    source_of = click.get_current_context().get_parameter_source
    for name in ("listen", "relay_bandwidth"):
        if source_of(name) is click.core.ParameterSource.COMMANDLINE:
            click.echo(f"note: --{name.replace('_', '-')} is not saved, so give it at every start", err=True)
    run_relay(Home(data_dir), join, listen, relay_bandwidth)


@cli.command()
@click.argument("file", type=UserPath(), required=False)
@DATA_DIR
def backup(file: Path | None, data_dir: Path | None) -> None:
    """Save the founder's key to one small file. Run it on the machine that created the swarm.

    FILE is by default dsd-backup-DATE.json. Keep it on another disk, and private: whoever has it controls the swarm.
    """
    from dsd_launcher.backup import back_up
    from dsd_launcher.home import Home

    back_up(Home(data_dir), file or Path(), is_default_home=data_dir is None)


@cli.command()
@click.argument("file", type=UserPath())
@DATA_DIR
def restore(file: Path | None, data_dir: Path | None) -> None:
    """Make this machine the founder, in place of one that is lost.

    FILE is from `dsd backup`, or is a copy of the founder's data directory. Nothing is overwritten.
    """
    from dsd_launcher.backup import restore
    from dsd_launcher.home import Home

    restore(Home(data_dir), file or Path())


@cli.command("rm")
@click.argument("names", metavar="MODEL...", nargs=-1, required=True)
def remove(names: tuple[str, ...]) -> None:
    """Free the disk space that DSD takes for MODEL on this machine. Your own files are never touched."""
    from dsd_launcher.disk import remove

    remove(names)


@cli.command()
@click.option("-n", "--lines", type=click.IntRange(0), default=100, show_default=True, help="Number of last lines to print.")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines, until Ctrl-C.")
@DATA_DIR
def logs(lines: int, follow: bool, data_dir: Path | None) -> None:
    """Print the log of this machine's node and gateway."""
    from dsd_launcher.logs import print_logs

    print_logs(_instance(data_dir).log_file, lines, follow=follow)


@cli.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@DATA_DIR
def doctor(as_json: bool, data_dir: Path | None) -> None:
    """Find out what is wrong with this machine or its swarm, and write a report.

    The likeliest cause comes first. Only the swarm, your own router and, while DSD is stopped, the model's hub are contacted.
    Exits with 1 if something is wrong.
    """
    instance = _instance(data_dir)
    from dsd_launcher.doctor.command import examine_instance

    examine_instance(instance, as_json=as_json)


@cli.command()
@DATA_DIR
def down(data_dir: Path | None) -> None:
    """Drain and stop `dsd up` or a node, wherever on this machine it was started."""
    from dsd_launcher import owner
    from dsd_launcher.instance_choice import choose_instance

    instance = choose_instance(data_dir)
    was_running = owner.down(instance)
    click.echo(f"stopped; {instance.start_command} starts it again" if was_running else f"{instance.name} is not running")


@cli.command()
@click.argument("duration", required=False)
@DATA_DIR
def pause(duration: str | None, data_dir: Path | None) -> None:
    """Hand this machine's layers to the others, and free its memory. It still relays, and the page stays open.

    The pause ends after DURATION, such as 45m, 2h or 1d, or else with `dsd resume`.
    """
    from dsd_launcher import owner
    from dsd_node.pause_request import parse_duration

    seconds = None if duration is None else parse_duration(duration)
    owner.pause(_instance(data_dir), seconds)


@cli.command()
@DATA_DIR
def resume(data_dir: Path | None) -> None:
    """Serve again after `dsd pause`."""
    from dsd_launcher import owner

    owner.resume(_instance(data_dir))


@cli.command(context_settings=PASS_ON)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@DATA_DIR
def chat(arguments: tuple[str, ...], data_dir: Path | None) -> None:
    """Chat with the swarm's model in the terminal, or ask it one question."""
    from dsd_client.cli.terminal.spinner import SPINNER

    if not {"-h", "--help"}.intersection(arguments):
        SPINNER.start()  # The imports below take seconds.
        click.get_current_context().call_on_close(SPINNER.stop)
    from dsd_launcher.clients import run_client

    run_client(_home(data_dir), "chat", arguments)


@cli.command(context_settings=PASS_ON)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@DATA_DIR
def status(arguments: tuple[str, ...], data_dir: Path | None) -> None:
    """Show whether the swarm is ready, its machines, and what this one has given."""
    from dsd_launcher.clients import run_client, show_status

    if any(argument.partition("=")[0] in ("-h", "--help", "--join") for argument in arguments):
        run_client(_home(data_dir), "status", ["--summary", *arguments])
    else:
        show_status(_instance(data_dir), arguments)


@cli.command(context_settings=PASS_ON)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@DATA_DIR
def bench(arguments: tuple[str, ...], data_dir: Path | None) -> None:
    """Measure the swarm's speed, and write a report to share."""
    from dsd_launcher.clients import run_client, with_report

    run_client(_home(data_dir), "bench", with_report(arguments))


@cli.command(context_settings=PASS_ON)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@DATA_DIR
def remember(arguments: tuple[str, ...], data_dir: Path | None) -> None:
    """Build a draft cache for --drafter recall:FILE."""
    from dsd_launcher.clients import run_client

    run_client(_home(data_dir), "remember", arguments)


@cli.command(context_settings=PASS_ON)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@DATA_DIR
def plan(arguments: tuple[str, ...], data_dir: Path | None) -> None:
    """Show how a model would run on your machines, or on PCs that you think of buying."""
    from dsd_launcher.home import Home
    from dsd_launcher.node_commands import plan

    plan(Home(data_dir), arguments, is_default_home=data_dir is None)


@cli.command(context_settings=PASS_ON)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def setup(arguments: tuple[str, ...]) -> None:
    """Install the llama.cpp build for this machine's GPU or CPU."""
    from dsd_launcher.node_commands import run_node

    run_node("setup", *arguments)


@cli.group()
def config() -> None:
    """Inspect the settings of config.toml and the environment."""


@config.command("show")
@click.option("--origin", is_flag=True, help="Show the source of each setting.")
def show_config(origin: bool) -> None:
    """Print the node's and the gateway's settings, in the form of config.toml. The options of `dsd up` override them."""
    from dsd_client.__main__ import cli as client_cli
    from dsd_node.__main__ import cli as node_cli

    flags = ["--origin"] if origin else []
    for program in (node_cli, client_cli):
        program.main(["config", "show", *flags], prog_name=PROGRAM, standalone_mode=False)


@cli.command()
@click.argument("source", required=False)
@click.option("-y", "--yes", is_flag=True, help="Download a newer build of llama.cpp without asking.")
@click.option("--self-test", is_flag=True, hidden=True)
@DATA_DIR
def upgrade(source: str | None, yes: bool, self_test: bool, data_dir: Path | None) -> None:
    """Install the latest DSD from where this one came from.

    SOURCE is another checkout, git URL or wheel, which later upgrades then use. Run `dsd down` first. The installed version
    stays until the new one has started; keys, models, added packages and GPU builds are kept.
    """
    from dsd_launcher.home import Home
    from dsd_launcher.upgrade import command

    if self_test:
        command.self_test()
    else:
        command.upgrade(Home(data_dir), source, yes=yes)


@cli.command(context_settings={"ignore_unknown_options": True})
@click.argument("agent", type=click.Choice(["claude", "codex", "opencode"]))
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.option("--model", metavar="MODEL", help="The model that the agent asks for. [default: the swarm's]")
@click.option("--url", metavar="URL", help="Another gateway, whose key is in $DSD_API_KEY. [default: that of dsd up]")
@DATA_DIR
def launch(agent: str, arguments: tuple[str, ...], model: str | None, url: str | None, data_dir: Path | None) -> None:
    """Run an installed coding agent with the swarm's address, key, model and context length.

    The agent's own settings stay as they are. It gets all other arguments, and everything after --.
    """
    from dsd_launcher.agents.launch import launch

    launch(_home(data_dir), agent, arguments, url, model)


@cli.group()
def service() -> None:
    """Start `dsd up` or a node at login, with systemd, launchd or the Windows Task Scheduler."""


@service.command()
@DATA_DIR
def install(data_dir: Path | None) -> None:
    """Start this machine now and at every login. Start it once by hand before, to choose the swarm."""
    from dsd_launcher.service.installation import install

    install(_instance(data_dir))


@service.command()
@DATA_DIR
def uninstall(data_dir: Path | None) -> None:
    """Stop this machine, and no longer start it at login. The swarm's code and the weights stay."""
    from dsd_launcher.service.installation import installed_instance, uninstall

    uninstall(installed_instance(data_dir))


@service.command("node", hidden=True)
@click.option("--data-dir", type=UserPath(), required=True, metavar="DIR", help="The directory of the node.")
def run_node_service(data_dir: Path) -> None:
    """Run a plain node for the service manager, with its saved options."""
    from dsd_launcher.service.environment import enter_environment

    enter_environment(data_dir)
    from dsd_launcher.node_commands import run_node
    from dsd_launcher.plain_node import PlainNode

    if PlainNode(data_dir).is_running():  # An error would only make the manager try again.
        click.echo("the node is already running")
    else:
        run_node("start", "--wait", f"--data-dir={data_dir}")


def main() -> None:
    """Run the `dsd` command."""
    from dsd_core.cli import command

    command.main(cli, PROGRAM, terminated=0)  # SIGTERM is how a service manager stops it.


if __name__ == "__main__":
    main()
